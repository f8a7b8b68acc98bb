"""Chooses whether each operation that may combine examples runs on the whole batch, or in each part."""

import enum
from collections.abc import Mapping
from typing import NamedTuple

from jaxdist.execution.whole_batch.events import Doubt, Events, Mixing
from jaxdist.jaxprs import JaxprEqn
from jaxdist.jaxprs.taps import Tap


class Keep(enum.IntEnum):
    """What the user allows to stay in each part, although it may combine examples."""

    NOTHING = 0
    MODEL = 1  # what a layer follows, and what cannot be computed on the whole batch
    SUMS_IN_MODEL = 2  # also sums that go back into a layer
    ALL = 3


class Choices(NamedTuple):
    """What an analysis assumes. It may find further doubts, and is then repeated with further choices.

    Attributes:
      keep: see `Keep`.
      gathers_for_sums: whether rows are gathered where sums of the model's outputs would go back into them.
      shares_keys: whether all parts get the same random keys, because the whole batch draws from them.
      whole: the equations that run on the whole batch, and for each whether all that follows does too.
      causes: for those that are only there for the sake of a later equation, that equation.
      staying: those that run in each part.
      kept: those among them that have proved impossible on the whole batch.
    """

    keep: Keep = Keep.NOTHING
    gathers_for_sums: bool = False
    shares_keys: bool = False
    whole: Mapping[Tap, bool] = {}
    causes: Mapping[Tap, JaxprEqn] = {}
    staying: frozenset[Tap] = frozenset()
    kept: frozenset[Tap] = frozenset()


def choose_places(choices: Choices, events: Events, reached: int) -> Choices:
    """The choices for the next analysis, from the events on which the results depend."""
    doubts = events.select(Doubt, reached)
    before_layers = events.follow(events.before_layers)
    in_model = sum(bit for bit, x in doubts.items() if bit & before_layers or x.is_layer)
    rearranging = events.get_doubts(Mixing.POSSIBLE, Mixing.POSITIONS)
    in_model |= _spread(events, in_model & rearranging, rearranging)
    kept = sum(bit for bit, x in doubts.items() if _is_kept(x, choices, bool(bit & in_model)))
    kept = _spread(events, kept, events.get_doubts(Mixing.CERTAIN, Mixing.MISALIGNED))

    cannot_gather = sum(bit for bit, x in doubts.items() if not x.can_gather)
    staying = kept | (events.get_doubts(Mixing.POSSIBLE) & (in_model | cannot_gather))
    staying = _spread(events, staying, rearranging)

    crossings = Mixing.CERTAIN, Mixing.POSSIBLE, Mixing.POSITIONS, Mixing.NUMBERS
    needed = events.get_doubts(*crossings) & reached & ~staying
    demands = needed | (events.get_doubts(Mixing.NEEDS_ORDER) & reached & ~kept)
    causes = dict(choices.causes)
    for bit, doubt in reversed(events.select(Doubt, demands).items()):
        earlier = doubt.needs & ~kept & ~_find_same_place(events, doubt)
        if earlier:  # The doubt may vanish once its operands are those of the whole batch.
            needed = needed & ~bit | earlier
            if doubt.mixing is Mixing.CERTAIN:
                causes |= {x.whole: doubt.equation for x in events.select(Doubt, earlier).values()}

    whole = dict(choices.whole)
    for bit, doubt in events.select(Doubt, needed).items():
        is_last = doubt.reads_weights and not bit & before_layers
        whole[doubt.whole] = is_last and whole.get(doubt.whole, True)
    places = {x.whole for x in events.select(Doubt, staying).values()}
    return choices._replace(whole=whole, causes=causes, staying=frozenset(places - whole.keys()))


def _find_same_place(events: Events, doubt: Doubt) -> int:
    return sum(
        bit for bit, x in events.select(Doubt, doubt.needs).items() if x.whole == doubt.whole
    )


def _is_kept(doubt: Doubt, choices: Choices, is_in_model: bool) -> bool:
    if doubt.mixing in (Mixing.SOLVED, Mixing.UNSOLVED, Mixing.DRAW) or not choices.keep:
        return False
    if choices.keep is Keep.ALL or doubt.whole in choices.kept:
        return True
    return doubt.reads_weights and (is_in_model or doubt.mixing is Mixing.POSSIBLE)


def _spread(events: Events, bits: int, candidates: int) -> int:
    """Rows that meet have to be rearranged alike, so their doubts stay in the parts together."""
    previous = 0
    while bits != previous:
        previous = bits
        for meeting in events.meetings:
            if meeting & bits:
                bits |= meeting & candidates
    return bits
