"""Prefetches batches in a thread."""

import contextlib
import itertools
import queue
import threading
from collections.abc import Callable, Iterator
from typing import Any

Item = tuple[Any, BaseException | None]  # A batch, or the error in its place.


class Prefetcher:
    """The thread of `prefetch`, whose user can limit how long it waits."""

    def __init__(self, make: Callable[[int], Any], start: int, *, ahead: int = 2) -> None:
        self._ready: queue.Queue[Item] = queue.Queue(ahead)
        self._next_item: Item | None = None
        self._closed = threading.Event()
        self._thread = threading.Thread(
            target=self._work, args=(make, start), name="jaxdist-prefetch", daemon=True
        )
        self._thread.start()

    def wait(self, seconds: float | None = None) -> bool:
        """Waits for the next batch, and returns whether `take` would now return at once."""
        if self._next_item is None:
            with contextlib.suppress(queue.Empty):
                self._next_item = self._ready.get(timeout=seconds)
        return self._next_item is not None

    def take(self) -> Any:
        """Returns the next batch, or raises the error of `make`."""
        batch, error = self._next_item or self._ready.get()
        self._next_item = None
        if error is not None:
            raise error
        return batch

    def close(self, seconds: float | None = None) -> bool:
        """Lets the thread end after its present batch, and returns whether it has ended in time."""
        self._closed.set()
        self._thread.join(seconds)
        return not self._thread.is_alive()

    def _work(self, make: Callable[[int], Any], step: int) -> None:
        while not self._closed.is_set():
            try:
                self._put((make(step), None))
            except BaseException as error:
                self._put((None, error))
                return
            step += 1

    def _put(self, item: Item) -> None:
        while not self._closed.is_set():
            with contextlib.suppress(queue.Full):
                return self._ready.put(item, timeout=0.1)


@contextlib.contextmanager
def prefetch(make: Callable[[int], Any], start: int, *, ahead: int = 2) -> Iterator[Iterator[Any]]:
    """Computes `make(start), make(start + 1), ...` ahead of time in a thread.

    An exception in `make` is raised when its batch is requested.

    Args:
      make: `make(step)` -> a batch; called in order.
      start: the first step.
      ahead: the size of the queue.

    Yields:
      An infinite iterator over the batches.

    Example:
      >>> with prefetch(lambda step: step * step, 3) as squares:
      ...     [next(squares) for _ in range(3)]
      [9, 16, 25]
    """
    prefetcher = Prefetcher(make, start, ahead=ahead)
    try:
        yield (prefetcher.take() for _ in itertools.count())
    finally:
        prefetcher.close()
