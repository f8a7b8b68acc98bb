"""Reports the progress of the work that is done once for a data set."""

import itertools
import sys
import time
from collections.abc import Iterator, Sequence

from jaxdist.utils import terminal

INTERVAL_SECONDS = 5.0


class Progress:
    """Prints the finished share of some items to the standard error every few seconds."""

    def __init__(self, activity: str, total: int) -> None:
        self._activity = activity
        self._total = total
        self._finished = itertools.count(1)  # threads can share it
        self._reported_at = time.monotonic()

    def advance(self) -> None:
        """Counts a finished item."""
        share = next(self._finished) / self._total
        if time.monotonic() - self._reported_at >= INTERVAL_SECONDS:
            self._reported_at = time.monotonic()
            terminal.print_line(terminal.printable(f"{self._activity}: {share:.0%}"), sys.stderr)


def track[Item](items: Sequence[Item], activity: str) -> Iterator[Item]:
    """Yields the items, and reports the progress."""
    progress = Progress(activity, len(items))
    for item in items:
        yield item
        progress.advance()
