"""Lets the main thread wait for the transfers of a site, and break them off when it is asked to stop."""

import concurrent.futures
import contextvars
import threading
import time
from collections.abc import Callable, Collection
from concurrent.futures import Executor, Future
from typing import Any

from jaxdist.processes import coordinator, keepalive
from jaxdist.processes.interruption import GRACE_SECONDS, POLL_SECONDS
from jaxdist.storage import transfers
from jaxdist.type_aliases import StopRequested


class StopPolling:
    """Asks for a request to stop while other threads work. The answer of the first process holds for all.

    Attributes:
      is_stopped: whether the site has been asked to stop. Several processes are told that only once.
    """

    def __init__(self, heartbeat: Callable[[], None]) -> None:
        self.is_stopped = False
        self._heartbeat = heartbeat
        self._stop: StopRequested = lambda: False
        self._next_poll = 0.0
        self._is_abandoned = threading.Event()

    def begin(self, stop: StopRequested) -> None:
        """Begins an exchange, which may end undisturbed if it is short."""
        self._stop = stop
        self._next_poll = time.monotonic() + GRACE_SECONDS

    def submit[Result](self, pool: Executor, work: Callable[[], Result]) -> Future[Result]:
        """Starts work whose transfers `abandon` breaks off."""
        context = contextvars.copy_context()
        context.run(transfers.ABANDON.set, self._is_abandoned)
        return pool.submit(context.run, work)

    def poll(self) -> bool:
        """Whether to stop. All processes call this."""
        if not self.is_stopped:
            processes = keepalive.begin_exchange("stop of a site", self._heartbeat)
            processes.collect(None)
            self.is_stopped = processes.announce(bool(self._stop()))
        return self.is_stopped

    def await_next_poll(self, futures: Collection[Future[Any]]) -> bool:
        """Returns True when a poll is due, or False if the futures are done before that."""
        seconds = self._next_poll - time.monotonic()
        if not futures or (seconds > 0 and not concurrent.futures.wait(futures, seconds).not_done):
            return False
        self._next_poll = time.monotonic() + POLL_SECONDS
        return True

    def wait(self, futures: Collection[Future[Any]]) -> None:
        """Returns when the futures of the first process are done. All processes call this.

        Raises:
          Abandoned: the site has been asked to stop meanwhile.
        """
        processes = keepalive.begin_exchange("transfer", self._heartbeat)
        processes.collect(None)
        while processes.announce(coordinator.is_first() and self.await_next_poll(futures)):
            if self.poll():
                self.abandon()
                concurrent.futures.wait(futures)
                raise transfers.Abandoned

    def abandon(self) -> None:
        """Breaks off all transfers, also later ones."""
        self._is_abandoned.set()
