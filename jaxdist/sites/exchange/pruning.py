"""Removes old arrays from the private folder of a site, which may be on each host's own disk."""

import contextlib
from collections.abc import Callable

from jaxdist.processes import coordinator
from jaxdist.processes.first_process import on_first_process
from jaxdist.sites.folder import messages
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.storage import paths


def prune_on_all_hosts(
    store: Shared, folder: str, find_oldest: Callable[[], int], heartbeat: Callable[[], None]
) -> None:
    """Removes all that has a lower number than `find_oldest()`. All processes call this function.

    Only the first process calls `find_oldest`, because it alone writes headers. It also prunes first, so on
    a common disk the others find nothing left.
    """

    def prune_first_host() -> int:
        oldest = find_oldest()
        messages.prune(store, folder, oldest, assert_lock_held=lambda: None)
        return oldest

    oldest = on_first_process(heartbeat, prune_first_host)
    if not coordinator.is_first() and not paths.is_remote(store.root):
        with contextlib.suppress(
            OSError
        ):  # Another process of this host may be removing the same files.
            messages.prune(store, folder, oldest, assert_lock_held=lambda: None)
