"""The places of a loss at which the parts of a batch need each other, or might."""

import enum
from collections.abc import Hashable, Iterator
from functools import reduce
from operator import or_
from typing import NamedTuple

from jaxdist.execution.whole_batch.layouts import Layout
from jaxdist.execution.whole_batch.values import Value
from jaxdist.jaxprs import JaxprEqn
from jaxdist.jaxprs.taps import Tap


class Total(NamedTuple):
    """A sum or an extreme over the examples, or their rows, where an operation needs it for the whole batch.

    Attributes:
      source: what is known of it.
      whole: its tap in the trace of the whole batch.
      part: that in the trace of a part.
      is_number: whether it is a scalar.
      fused_result: if it is inside a `jax.custom_vjp`, the result through which it has its derivative.
      layout: if the rows of all parts are gathered, that of the flat array.
    """

    source: Value
    whole: Tap
    part: Tap
    is_number: bool
    fused_result: int | None = None
    layout: Layout | None = None


class Feedback(NamedTuple):
    """A value of the whole batch that goes into the examples, such as the count that divides a mask.

    Attributes:
      source: what is known of it.
      whole: its tap in the trace of the whole batch.
      part: that in the trace of a part.
      equation: one that shows the user's line.
      layout: if each part gets its own rows of it, that of the flat array.
      is_start: whether examples are added to it, so that only the first part may begin with it.
      is_key: whether it is a random key, into which each part folds its index.
    """

    source: Value
    whole: Tap
    part: Tap
    equation: JaxprEqn
    layout: Layout | None = None
    is_start: bool = False
    is_key: bool = False


class Mixing(enum.Enum):
    """Why a part cannot simply compute its rows of an operation."""

    CERTAIN = enum.auto()  # It combines different examples.
    POSSIBLE = enum.auto()  # It is a kernel, or it sorts, pads or chunks the rows.
    POSITIONS = enum.auto()  # It computes positions from counts, perhaps those of sorted rows.
    NUMBERS = enum.auto()  # It joins the numbers of the rows to other indices.
    # These two are harmless until another operation needs them on the whole batch.
    DRAW = enum.auto()
    MISALIGNED = enum.auto()
    NEEDS_ORDER = enum.auto()  # It needs its operands as the whole batch has them.
    SOLVED = enum.auto()  # It is computed on the whole batch.
    UNSOLVED = enum.auto()


class Doubt(NamedTuple):
    """An operation that may combine different examples.

    Attributes:
      whole: the place, in the trace of the whole batch, of the equation that could run on all examples.
      mixing: the reason.
      equation: one that shows the user's line.
      needs: the doubts that have to be computed on the whole batch if this one is.
      reads_weights: whether its rows depend on weights.
      is_layer: whether that equation multiplies them with weights.
      can_gather: whether the parts have its rows.
      reads_order: whether it is the first to depend on the order of the examples in the batch.
    """

    whole: Tap
    mixing: Mixing
    equation: JaxprEqn
    needs: int = 0
    reads_weights: bool = False
    is_layer: bool = False
    can_gather: bool = True
    reads_order: bool = False


Event = Total | Feedback | Doubt


def is_inside(event: Event, path: Tap) -> bool:
    """Whether an event is in the body with this path."""
    return len(event.whole) > len(path) and event.whole[: len(path)] == path


class Events:
    """The events of a loss. A set of them is an integer with one bit for each.

    Attributes:
      statistics: the feedback of batch normalizations.
      offsets: the feedback from which positions among sorted examples follow.
      keys: the feedback that gives each part its own random numbers.
      before_layers: the events on which the rows that enter a layer depend directly.
      meetings: for each operation on rearranged rows, the doubts that have rearranged its operands.
      leaves: a bit for each argument of the loss that is needed for the whole batch.
    """

    def __init__(self) -> None:
        self.statistics = 0
        self.offsets = 0
        self.keys = 0
        self.before_layers = 0
        self.meetings: set[int] = set()
        self.leaves = 0
        self._bits: dict[Hashable, int] = {}
        self._events: dict[int, Event] = {}
        self._doubts = dict.fromkeys(Mixing, 0)

    @property
    def within_parts(self) -> int:
        """The feedback in whose place each part uses its own value."""
        return self.statistics | self.offsets

    def make_bit(self, key: Hashable) -> int:
        """The bit of anything, which is the same when the body of a loop is visited again."""
        return self._bits.setdefault(key, 1 << len(self._bits))

    def add(self, event: Event) -> int:
        """Stores an event in place of the one of its type and place, and returns its bit."""
        bit = self.make_bit((type(event), event.whole, getattr(event, "mixing", None)))
        if isinstance(event, Doubt):
            self._doubts[event.mixing] |= bit
            old = self._events.get(bit)
            if isinstance(old, Doubt):
                event = old._replace(needs=old.needs | event.needs)
        self._events[bit] = event
        return bit

    def forget(self, path: Tap) -> None:
        """Removes the events inside a body."""
        self._events = {bit: x for bit, x in self._events.items() if not is_inside(x, path)}

    def get_doubts(self, *mixings: Mixing) -> int:
        """The set of all doubts with these reasons."""
        return sum(self._doubts[x] for x in mixings)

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

    def follow_after_layers(self, value: Value) -> int:
        """The events that reach a value without passing through a layer."""
        found = 0
        values = [value]
        while values:
            bits = reduce(or_, (x.events & ~x.behind_layers for x in values)) & ~found
            found |= bits
            values = [x.source for _, x in self._iterate(bits) if not isinstance(x, Doubt)]
        return found

    def _iterate(self, bits: int) -> Iterator[tuple[int, Event]]:
        return ((bit, event) for bit, event in self._events.items() if bit & bits)
