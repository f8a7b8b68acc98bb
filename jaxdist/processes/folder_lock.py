"""The lock of a run's folder, which one process holds for all, so that no two jobs write to it."""

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path

from jaxdist.errors import Refused
from jaxdist.processes import barriers, coordinator
from jaxdist.storage import file_lock, lease, paths
from jaxdist.storage.run_files import RECORD
from jaxdist.type_aliases import Log

LOCK = lease.LOCK


@contextlib.contextmanager
def lock_folder(
    folder: Path,
    *,
    log: Log = print,
    now: Callable[[], tuple[str, int]] = lambda: ("", 0),
    is_shared: bool = False,
) -> Iterator[Callable[[], None]]:
    """Locks the folder of a run during the `with` block.

    With several processes, the first one holds the lock for all. A folder on a disk is locked by the kernel
    (`jaxdist/storage/file_lock.py`), a folder in object storage by a weaker lease
    (`jaxdist/storage/lease.py`).

    Args:
      folder: the run's folder; created if missing.
      log: called with a message for the user before a wait.
      now: `now()` returns the phase and the step, which `jaxdist status` reads from a lease.
      is_shared: whether other Unix users who can read the folder can see if the lock is held.

    Yields:
      `assert_lock_held()`: raises an OSError if the lock was lost; call it before each commit.

    Raises:
      Refused: another process holds the lock, the folder is not writable, or some hosts do not see it. All
        processes raise the same error.
    """
    paths.check_for_checkpoints(folder)
    with contextlib.ExitStack() as stack:
        assert_lock_held = _skip_check
        with barriers.share_refusal("lock"):
            if coordinator.is_first():
                assert_lock_held = stack.enter_context(_make_lock(folder, log, now, is_shared))
        _check_shared(folder)
        yield assert_lock_held


def _make_lock(
    folder: Path, log: Log, now: Callable[[], tuple[str, int]], is_shared: bool
) -> contextlib.AbstractContextManager[Callable[[], None]]:
    if paths.is_remote(folder):
        return lease.hold_lease(folder, log=log, get_progress=now, is_shared=is_shared)
    return file_lock.hold_lock(
        folder / LOCK, folder=folder, should_keep=(folder / RECORD).exists, is_shared=is_shared
    )


def _skip_check() -> None:
    """Checks nothing. Only process 0 holds the lock, so the others cannot lose it."""


def _check_shared(folder: Path) -> None:
    """Rejects a folder that is not shared by all hosts."""
    if coordinator.rank_and_size()[1] == 1:
        return

    visibility = coordinator.all_gather_json("folder", paths.exists(folder / LOCK))
    if not all(visibility):
        ranks = ", ".join(str(rank) for rank, is_visible in enumerate(visibility) if not is_visible)
        raise Refused(
            f"--workdir {folder} of process 0 is not visible to process {ranks}: expected a folder that all "
            "hosts share; write a path that all hosts mount"
        )
