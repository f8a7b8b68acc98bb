"""The places of a loss at which the parts of a batch need each other, or might."""

from collections.abc import Hashable, Iterator
from typing import NamedTuple

from jaxdist.execution.whole_batch.values import Value
from jaxdist.jaxprs.taps import Tap


class Total(NamedTuple):
    """A sum or an extreme over the examples, where an operation needs its value for the whole batch.

    Attributes:
      source: what is known of it.
      whole: its tap in the trace of the whole batch.
      part: that in the trace of a part.
      is_number: whether it is a scalar.
      fused_result: if it is inside a `jax.custom_vjp`, the result through which it has its derivative.
    """

    source: Value
    whole: Tap
    part: Tap
    is_number: bool
    fused_result: int | None = None


class Feedback(NamedTuple):
    """A value of the whole batch that goes into the examples, such as the count that divides a mask.

    Attributes:
      source: what is known of it.
      whole: its tap in the trace of the whole batch.
      part: that in the trace of a part.
      has_rows: whether it has another value for each position in the batch.
      is_start: whether examples are added to it, so that only the first part may begin with it.
    """

    source: Value
    whole: Tap
    part: Tap
    has_rows: bool
    is_start: bool = False


class Doubt(NamedTuple):
    """An operation that may combine different examples, which only a measurement can tell.

    Attributes:
      whole: its place in the trace of the whole batch.
      has_pairs: whether its result has a number for each pair of examples.
      is_certain: whether it ranks the examples, which needs no measurement.
      is_unsolved: whether it needs a value of the whole batch that it cannot be given.
      sorts: whether it sorts the examples by integers, such as their experts.
    """

    whole: Tap
    has_pairs: bool = False
    is_certain: bool = False
    is_unsolved: bool = False
    sorts: bool = False


Event = Total | Feedback | Doubt


def is_inside(event: Event, path: Tap) -> bool:
    """Whether an event is in the body with this path."""
    return len(event.whole) > len(path) and event.whole[: len(path)] == path


class Events:
    """The events of a loss. A set of them is an integer with one bit for each.

    Attributes:
      statistics: the feedback of batch normalizations.
      offsets: the feedback from which positions among sorted examples follow.
    """

    def __init__(self) -> None:
        self.statistics = 0
        self.offsets = 0
        self._bits: dict[Hashable, int] = {}
        self._events: dict[int, Event] = {}

    @property
    def within_parts(self) -> int:
        """The feedback in whose place each part uses its own value."""
        return self.statistics | self.offsets

    def make_bit(self, key: Hashable) -> int:
        """The bit of anything, which is the same when the body of a loop is visited again."""
        return self._bits.setdefault(key, 1 << len(self._bits))

    def add(self, event: Event) -> int:
        """Stores an event in place of the one of its type and place, and returns its bit."""
        is_unsolved = isinstance(event, Doubt) and event.is_unsolved
        bit = self.make_bit((type(event), event.whole, is_unsolved))
        self._events[bit] = event
        return bit

    def forget(self, path: Tap) -> None:
        """Removes the events inside a body."""
        self._events = {bit: x for bit, x in self._events.items() if not is_inside(x, path)}

    def select[E: (Total, Feedback, Doubt)](self, kind: type[E], bits: int = -1) -> dict[int, E]:
        """The events of one type in a set, by their bits."""
        return {bit: x for bit, x in self._iterate(bits) if isinstance(x, kind)}

    def follow(self, bits: int) -> int:
        """A set with all events on which its events depend, but not beyond what stays within the parts."""
        found = 0
        while bits:
            found |= bits
            sources = 0
            for _, event in self._iterate(bits & ~self.within_parts):
                if not isinstance(event, Doubt):
                    sources |= event.source.events
            bits = sources & ~found
        return found

    def _iterate(self, bits: int) -> Iterator[tuple[int, Event]]:
        return ((bit, event) for bit, event in self._events.items() if bit & bits)
