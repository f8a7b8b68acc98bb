"""Decides for each result of a loss whether the parts of a batch average it, or compute it from totals."""

import enum
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import jax

from jaxdist.execution.loss.declared_metrics import is_declared
from jaxdist.execution.loss.loss_trace import LossTrace
from jaxdist.execution.loss.model_calls import UPDATED, Inputs, Weights
from jaxdist.execution.metrics import Mean
from jaxdist.execution.whole_batch.analysis import Analysis
from jaxdist.execution.whole_batch.edges import Edge
from jaxdist.execution.whole_batch.events import Doubt, Events, Feedback, Total
from jaxdist.execution.whole_batch.steps import Scope
from jaxdist.execution.whole_batch.values import Kind, Value
from jaxdist.jaxprs import list_input_types
from jaxdist.jaxprs.taps import Tap, get_tapped_type

LOSS = 0  # Its index among the results.


class Role(enum.Enum):
    """What a result of the loss is for."""

    LOSS = enum.auto()
    METRIC = enum.auto()
    STATE = enum.auto()
    CARRIED = enum.auto()  # It has the name of an entry of the batch, and so may be state too.
    WEIGHTED = enum.auto()  # It is the value of a `jd.metrics.Mean`.
    DECLARED = enum.auto()


class Result(NamedTuple):
    """One array that a loss returns; `path` is the one in aux."""

    role: Role
    path: tuple[Any, ...] = ()


class Claim(NamedTuple):
    """The claim that an array is a sum or an extreme over separate examples, which has to be measured.

    Attributes:
      tap: where it is in the trace of the whole batch.
      value: what is known of it.
      result: the index of a result that depends on it.
    """

    tap: Tap
    value: Value
    result: int


class Outline(NamedTuple):
    """How the parts of a batch compute a loss.

    Attributes:
      results: what it returns.
      from_totals: the results that are no means over the parts, by their index.
      with_feedback: the results that read feedback.
      sums: the results that are plain sums over the examples.
      events: those of its analysis.
      active: the events on which the results depend.
      of_loss: those on which the loss itself depends.
      of_others: those on which the results depend that each part keeps for itself.
      claims: what the analysis could not prove.
      doubts: those of each result, by its index.
      normalizes_one_term: whether a batch statistic is that of a single number in each part.
    """

    results: list[Result]
    from_totals: dict[int, Value]
    with_feedback: list[int]
    sums: list[int]
    events: Events
    active: int
    of_loss: int
    of_others: int
    claims: list[Claim]
    doubts: dict[int, list[Doubt]]
    normalizes_one_term: bool

    @property
    def feedback(self) -> dict[int, Feedback]:
        """The feedback that the parts get, by its bit."""
        return self.events.select(Feedback, self.active & ~self.events.within_parts)


def list_results(trace: LossTrace, batch: Any) -> list[Result]:
    """The role of each result."""
    roles: dict[Any, Role] = dict.fromkeys(
        batch if isinstance(batch, Mapping) else (), Role.CARRIED
    )
    roles[UPDATED] = Role.STATE
    results = [Result(Role.LOSS)]
    for path, node in jax.tree.leaves_with_path(trace.result[1], is_leaf=is_declared):
        if not is_declared(node):
            results.append(Result(roles.get(path[0].key, Role.METRIC), path))
            continue
        for inner, _ in jax.tree.leaves_with_path(node):
            is_weighted = isinstance(node, Mean) and inner[0].name == "value"
            results.append(Result(Role.WEIGHTED if is_weighted else Role.DECLARED, (*path, *inner)))
    return results


def outline_loss(
    part: LossTrace,
    whole: LossTrace,
    arguments: tuple[Weights, Inputs],
    *,
    parts: int,
    is_larger: bool,
    skipped: Collection[int] = (),
) -> Outline:
    """Analyzes a loss.

    Args:
      part: its trace for one part of the batch.
      whole: that for `parts` times as many examples.
      arguments: the shapes for which `part` was made.
      parts: see `Analysis`.
      is_larger: see `Analysis`.
      skipped: the indices of results that each part keeps for itself.
    """
    weights, inputs = arguments
    analysis = Analysis(parts, is_larger=is_larger)
    values = _describe_arguments(part, whole, weights)
    edges = analysis.visit(whole.program, part.program, values, Scope())
    results = list_results(part, inputs.batch)
    events = analysis.events
    _mark_running_statistics(events, whole, edges, results)
    of_statistics = 0
    for feedback in events.select(Feedback, events.statistics).values():
        of_statistics |= feedback.source.reductions

    from_totals = {}
    with_feedback = []
    claims = {}
    all_doubts = {}
    active = of_loss = of_others = 0
    may_feed = True
    for i, (edge, (role, _)) in enumerate(zip(edges, results, strict=True)):
        is_own = i in skipped or role is Role.DECLARED or edge.shapes.grows
        if role is Role.WEIGHTED:  # Its weight is right, unless the feedback has changed it.
            bits = events.follow(edge.value.events) & active & ~events.within_parts
            is_own = not events.select(Feedback, bits)
        if is_own or (role is not Role.LOSS and edge.value.reductions & of_statistics):
            of_others |= events.follow(edge.value.events) if i in skipped else 0
            continue

        is_mean = edge.value.has_ratio(1)
        value = edge.value if is_mean else analysis.take_total(edge)
        bits = events.follow(value.events)
        doubts = events.select(Doubt, bits).values()
        is_unknown = value.kind is Kind.EXAMPLES or any(x.is_unsolved for x in doubts)
        all_doubts[i] = [*doubts]
        if is_unknown or (not may_feed and events.select(Feedback, bits & ~events.within_parts)):
            claims[edge.whole] = Claim(edge.whole, value._replace(kind=Kind.EXAMPLES), i)
            may_feed = may_feed and role is not Role.LOSS
            continue

        active |= bits
        if events.select(Feedback, bits & ~events.within_parts):
            with_feedback.append(i)
        if role is Role.LOSS:
            of_loss = bits
        sums = {x.whole: x.source for x in events.select(Total, bits).values()}
        if is_mean:
            sums[edge.whole] = value
        else:
            from_totals[i] = value
        for tap, source in sums.items():
            if events.select(Doubt, source.events):
                claims.setdefault(tap, Claim(tap, source, i))

    return Outline(
        results=results,
        from_totals=from_totals,
        with_feedback=with_feedback,
        sums=[i for i in from_totals if edges[i].value.has_ratio(parts)],
        events=events,
        active=active,
        of_loss=of_loss,
        of_others=of_others,
        claims=[*claims.values()],
        doubts=all_doubts,
        normalizes_one_term=bool(analysis.single_terms & of_statistics),
    )


def _describe_arguments(part: LossTrace, whole: LossTrace, weights: Weights) -> list[Value]:
    trained = len(jax.tree.leaves(weights.trained))
    count = len(jax.tree.leaves(weights))
    values = []
    pairs = zip(list_input_types(part.program), list_input_types(whole.program), strict=True)
    for i, (x, y) in enumerate(pairs):
        if x.shape != y.shape:
            values.append(Value(Kind.EXAMPLES))
        else:
            values.append(Value(reads_weights=i < count, is_trained=i < trained))
    return values


def _mark_running_statistics(
    events: Events, whole: LossTrace, edges: list[Edge], results: list[Result]
) -> None:
    """The last layer may be a batch normalization too, which its running statistics show."""
    of_state = 0
    for edge, result in zip(edges, results, strict=True):
        if result.role in (Role.STATE, Role.CARRIED):
            of_state |= edge.value.reductions
    for bit, feedback in events.select(Feedback).items():
        source = feedback.source
        is_kept = source.reads_weights and source.reductions & of_state
        if is_kept and get_tapped_type(whole.program, feedback.whole).size > 1:
            events.statistics |= bit
