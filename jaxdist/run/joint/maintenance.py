"""The background work of a site in the shared folder: it stores outer states and removes old files."""

import concurrent.futures
import contextlib
from collections.abc import Callable, Iterator
from typing import Any

from jaxdist.joint import message_metadata, messages, neighbors, rounds
from jaxdist.joint.message_metadata import Metadata
from jaxdist.processes import coordinator
from jaxdist.run.joint.cross_site_mean import SiteContext


class Maintenance:
    """Runs one background task of each kind at a time.

    Its error is raised by the next task or `wait`.
    """

    def __init__(self, job: SiteContext, pool: concurrent.futures.Executor) -> None:
        self._job, self._pool = job, pool
        self._running: dict[str, concurrent.futures.Future[None]] = {}

    def wait(self, *kinds: str) -> None:
        """Waits for the tasks of these kinds, or for all tasks."""
        for kind in kinds or [*self._running]:
            if task := self._running.pop(kind, None):
                task.result()

    def store(self, number: int, outer_state: Callable[[], Any], version: str) -> None:
        """Stores `outer_state()` as the snapshot after a round."""
        job, folder = self._job, message_metadata.snapshot_folder(self._job.joint.job)
        self.wait("snapshot")  # The host holds only one copy at a time.
        ready = messages.ready(outer_state(), Metadata(version, number))
        self._running["snapshot"] = self._pool.submit(
            messages.write,
            job.shared,
            folder,
            number,
            ready,
            assert_lock_held=job.context.assert_lock_held,
            heartbeat=job.context.heartbeat,
        )

    def tidy(self, number: int) -> None:
        """Periodically removes the files that no site needs any more."""
        # Finding out what the others have saved costs requests to an object store.
        if coordinator.is_first() and number % max(self._job.counted.snapshots // 3, 1) == 0:
            self.wait("tidy")
            self._running["tidy"] = self._pool.submit(_remove_old, self._job, number)


@contextlib.contextmanager
def in_background(job: SiteContext) -> Iterator[Maintenance]:
    """Runs the background work of a site. All of it is done when the `with` block ends."""
    pool = concurrent.futures.ThreadPoolExecutor(2, "upkeep")
    try:
        upkeep = Maintenance(job, pool)
        yield upkeep
        upkeep.wait()
    finally:
        # With several processes a thread may be waiting for one that has died.
        pool.shutdown(wait=coordinator.rank_and_size()[1] == 1)


def _remove_old(job: SiteContext, number: int) -> None:
    shared, folder = job.shared, message_metadata.message_folder(job.joint.job)
    readers = neighbors.readers(job.joint)
    snapshot = number - 1  # With gossip, a returning site needs only the newest messages.
    if job.joint.topology is None:
        stored = messages.snapshots(shared, most=number)
        valid = (n for n, by in stored if messages.is_stored(shared, by, n))
        snapshot, spare = next(valid, 0), next(valid, 0)
        messages.prune(
            shared,
            message_metadata.snapshot_folder(job.joint.job),
            spare,
            assert_lock_held=job.context.assert_lock_held,
        )
    oldest = messages.oldest_needed(shared, number, readers=readers, snapshot=snapshot)
    # Sites that do not read these messages may have older checkpoints, and the file of a round is small, so
    # it stays longer.
    rounds.forget(shared, oldest - job.counted.snapshots)
    # The two previous messages may have been late, and count in later rounds.
    if not job.joint.is_lockstep:
        oldest = min(
            [oldest, *[x for x in message_metadata.stored(shared, folder) if x < oldest][-2:]]
        )
    messages.prune(shared, folder, oldest, assert_lock_held=job.context.assert_lock_held)
