"""An entry of the catalogue."""

from collections.abc import Callable
from typing import Any, Literal, NamedTuple


class Entry(NamedTuple):
    """One algorithm of the catalogue.

    Attributes:
      make: the public function that creates the algorithm.
      tier: 1 for the algorithms to try first, which must never break; 2 for all others.
      rule: the update formula in one line.
      shared: the state that all workers share.
      local: the state of each worker.
      sends: the bytes that one worker sends in a step, in words.
      when: when to use the algorithm.
      paper: the publication.
    """

    make: Callable[..., Any]
    tier: Literal[1, 2]
    rule: str
    shared: str
    local: str
    sends: str
    when: str
    paper: str
