"""Logs the progress of preparing many runs: at once, and then every few seconds."""

import time
from collections.abc import Iterator, Sequence

from jaxdist.type_aliases import Log

SECONDS = 5.0


def with_progress[Item](items: Sequence[Item], doing: str, log: Log) -> Iterator[Item]:
    """Yields the items in order, and logs how many are done.

    >>> [*with_progress([1, 2], "reading the config of each run", print)]
    reading the config of each run: 0 of 2
    [1, 2]
    """
    latest = time.monotonic()
    for done, item in enumerate(items):
        if not done or time.monotonic() - latest >= SECONDS:
            latest = time.monotonic()
            log(f"{doing}: {done} of {len(items)}")
        yield item
