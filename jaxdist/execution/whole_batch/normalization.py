"""Recognizes batch normalization: an array is shifted by its own mean, and scaled by its own variance."""

from collections import defaultdict
from collections.abc import Hashable, Sequence

from jaxdist.execution.whole_batch.steps import Step
from jaxdist.execution.whole_batch.values import COPIES, Kind, Value

SHIFTS = ("add", "sub")
SCALES = ("mul", "div")
KEEP_ORIGIN = COPIES | {
    "psum",
    "psum_invariant",
    "reduce_sum",
    "neg",
    "abs",
    "real",
    "conj",
    "select_n",
    *SHIFTS,
    *SCALES,
}


def find_origin(step: Step) -> tuple[Hashable, bool]:
    """The array of which a result is a shifted, scaled or masked copy, and whether that is squared."""
    name = step.name
    rows = [x.value for x in step.edges if x.value.kind is Kind.EXAMPLES]
    if name in ("mul", "select_n") and any(x.reads_weights for x in rows):
        rows = [x for x in rows if x.reads_weights]  # The others are masks.
    if len({x.origin for x in rows}) != 1:
        return step.place, False

    is_square = name == "square" or (name == "integer_pow" and step.equation.params["y"] == 2)
    if is_square or (name == "mul" and len(rows) == 2):
        return rows[0].origin, True
    return (rows[0].origin, rows[0].is_squared) if name in KEEP_ORIGIN else (step.place, False)


class Normalizations:
    """The arrays whose sums over the examples go back into them."""

    def __init__(self) -> None:
        self._sums: dict[Hashable, int] = defaultdict(int)
        self._squares = 0
        self._shifts: dict[Hashable, int] = defaultdict(int)
        self._scales: dict[Hashable, int] = defaultdict(int)
        self._feedback: dict[Hashable, int] = defaultdict(int)

    def note_sum(self, bit: int, origin: Hashable, *, is_squared: bool) -> None:
        """Notes the reduction with this bit."""
        self._sums[origin] |= bit
        self._squares |= bit * is_squared

    def note_feedback(self, step: Step, operands: Sequence[Value], origin: Hashable) -> None:
        """Notes what an operation on examples takes from the sums of the same array."""
        for edge, operand in zip(step.edges, operands, strict=False):
            sums = edge.value.reductions & self._sums[origin]
            if not sums or not edge.value.reads_weights:
                continue
            self._feedback[origin] |= operand.events
            if step.name in SHIFTS and sums & ~self._squares:
                self._shifts[origin] |= operand.events
            if step.name in SCALES and sums & self._squares:
                self._scales[origin] |= operand.events

    def is_complete(self, origin: Hashable, events: int) -> bool:
        """Whether a copy of an array is normalized, so that its own sums are no statistics of that array."""
        return bool(events & self._shifts.get(origin, 0) and events & self._scales.get(origin, 0))

    def list_found(self) -> list[tuple[int, int]]:
        """The bits of the feedback, and those of the reductions, of each normalization."""
        origins = self._shifts.keys() & self._scales.keys()
        return [(self._feedback[x], self._sums[x]) for x in origins]
