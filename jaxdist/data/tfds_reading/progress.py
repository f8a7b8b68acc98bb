"""Reports the progress of the work that is done once for a data set."""

import sys
import time
from collections.abc import Iterator, Sequence
from typing import TypeVar

from jaxdist.utils import terminal

Item = TypeVar("Item")
INTERVAL_SECONDS = 5.0


def track(items: Sequence[Item], activity: str) -> Iterator[Item]:
    """Yields the items, and prints the finished share to the standard error every few seconds."""
    last_report = time.monotonic()
    for finished, item in enumerate(items, 1):
        yield item
        if time.monotonic() - last_report >= INTERVAL_SECONDS:
            message = f"{activity}: {finished / len(items):.0%}"
            terminal.print_line(terminal.printable(message), sys.stderr)
            last_report = time.monotonic()
