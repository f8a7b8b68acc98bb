"""Removes old arrays from the private folder of a site, which may be on each host's own disk."""

import contextlib
from collections.abc import Callable

from jaxdist.processes import coordinator, keepalive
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
    processes = keepalive.begin_exchange(f"prune{messages.CHANNEL.get()}", heartbeat)
    processes.collect(None)
    oldest = 0
    if coordinator.is_first():
        oldest = find_oldest()
        messages.prune(store, folder, oldest, assert_lock_held=lambda: None)
    oldest = processes.announce(oldest)
    if not coordinator.is_first() and not paths.is_remote(store.root):
        with contextlib.suppress(
            OSError
        ):  # Another process of this host may be removing the same files.
            messages.prune(store, folder, oldest, assert_lock_held=lambda: None)
