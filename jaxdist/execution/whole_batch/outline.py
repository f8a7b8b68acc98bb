"""Decides for each result of a loss whether the parts of a batch average it, or compute it from totals."""

import enum
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple, cast

import jax

from jaxdist.execution.loss.declared_metrics import is_declared
from jaxdist.execution.loss.loss_trace import LossTrace
from jaxdist.execution.loss.model_calls import UPDATED
from jaxdist.execution.metrics import Mean, Sum
from jaxdist.execution.whole_batch.analysis import Analysis
from jaxdist.execution.whole_batch.choices import Choices, Keep, choose_places
from jaxdist.execution.whole_batch.edges import Edge
from jaxdist.execution.whole_batch.events import Doubt, Events, Feedback, Mixing
from jaxdist.execution.whole_batch.layouts import PLAIN
from jaxdist.execution.whole_batch.steps import Scope, Step
from jaxdist.execution.whole_batch.values import Kind, Value
from jaxdist.jaxprs import JaxprEqn
from jaxdist.jaxprs.taps import RESULTS, get_tapped_type
from jaxdist.jaxprs.traversal import walk_equations

LOSS = 0  # Its index among the results.


class Role(enum.Enum):
    """What a result of the loss is for."""

    LOSS = enum.auto()
    METRIC = enum.auto()
    STATE = enum.auto()
    CARRIED = enum.auto()  # It has the name of an entry of the batch, and so may be state too.
    WEIGHTED = enum.auto()  # It is the value of a `jd.metrics.Mean`.
    SUMMED = enum.auto()  # It is that of a `jd.metrics.Sum`.
    DECLARED = enum.auto()


class Result(NamedTuple):
    """One array that a loss returns; `path` is the one in aux."""

    role: Role
    path: tuple[Any, ...] = ()


class Traces(NamedTuple):
    """What is analyzed.

    Attributes:
      part: the trace of a loss for one part of the batch.
      whole: that for `parts` times as many examples.
      arguments: what is known of the arguments.
      results: what it returns.
      parts: see `Analysis`.
      is_larger: see `Analysis`.
      skipped: the indices of results that each part keeps for itself.
      shares_state: whether the parts are workers, which would otherwise each keep their own mean as state.
      has_order: whether the examples have one order. If not, the analysis stops where the loss reads that.
    """

    part: LossTrace
    whole: LossTrace
    arguments: list[Value]
    results: list[Result]
    parts: int
    is_larger: bool
    skipped: Collection[int] = ()
    shares_state: bool = False
    has_order: bool = True


class Outline(NamedTuple):
    """How the parts of a batch compute a loss.

    Attributes:
      results: what it returns.
      from_totals: the results that are no means over the parts, by their index.
      with_feedback: the results that read feedback.
      sums: the results that are plain sums over the examples.
      rows: the axis of the examples in those that come from totals and have one.
      events: those of its analysis.
      active: the events on which the results depend.
      of_loss: those on which the loss itself depends.
      of_others: those on which the results depend that each part keeps for itself.
      failures: for each result that the parts cannot compute, the operation that is to blame.
      single_statistics: the batch statistics that are those of a single number in each part.
      choices: those of its analysis.
      order_reader: the operation at which that has stopped; see `Traces.has_order`.
    """

    results: list[Result]
    from_totals: dict[int, Value]
    with_feedback: list[int]
    sums: list[int]
    rows: dict[int, int]
    events: Events
    active: int
    of_loss: int
    of_others: int
    failures: dict[int, Doubt]
    single_statistics: list[Feedback]
    choices: Choices
    order_reader: Doubt | None = None

    @property
    def feedback(self) -> dict[int, Feedback]:
        """The feedback that the parts get, by its bit."""
        events = self.events
        return events.select(Feedback, (self.active | events.keys) & ~events.within_parts)

    @property
    def solved(self) -> list[Doubt]:
        """The operations that combine examples, and run on the whole batch."""
        return [
            *self.events.select(Doubt, self.active & self.events.get_doubts(Mixing.SOLVED)).values()
        ]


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
            role = Role.SUMMED if isinstance(node, Sum) else Role.DECLARED
            is_weighted = isinstance(node, Mean) and inner[0].name == "value"
            results.append(Result(Role.WEIGHTED if is_weighted else role, (*path, *inner)))
    return results


def outline_loss(traces: Traces, choices: Choices) -> Outline:
    """Analyzes a loss again and again, until no further operation has to run on the whole batch."""
    while True:
        outline, reached = _analyze(traces, choices)
        events = outline.events
        chosen = choose_places(choices, events, reached)
        for doubt in () if traces.has_order else events.select(Doubt, outline.of_loss).values():
            if doubt.reads_order and doubt.whole in chosen.whole:
                return outline._replace(order_reader=doubt)
        tail = [*outline.from_totals.values(), *(x.source for x in outline.feedback.values())]
        if any(x.is_gathered and x.is_keyed for x in tail):
            chosen = chosen._replace(shares_keys=True)
        if (chosen.whole, chosen.shares_keys) != (choices.whole, choices.shares_keys):
            choices = chosen
            continue

        culprits = events.get_doubts(Mixing.SOLVED, Mixing.NEEDS_ORDER) & outline.of_loss
        kept = choices.kept | {x.whole for x in events.select(Doubt, culprits).values()}
        if not (choices.keep and LOSS in outline.failures) or kept == choices.kept:
            return outline._replace(choices=chosen)
        choices = Choices(choices.keep, choices.gathers_for_sums, kept=kept)


def _analyze(traces: Traces, choices: Choices) -> tuple[Outline, int]:
    """An outline, and the events on which its results depend, including those that have failed."""
    analysis = Analysis(traces.parts, choices, is_larger=traces.is_larger)
    scope = Scope(traces.parts)
    edges = analysis.visit(traces.whole.program, traces.part.program, traces.arguments, scope)
    events = analysis.events
    of_statistics = _mark_statistics(analysis, traces, edges, choices.keep)

    equations = walk_equations(traces.whole.program, None)
    producers = {id(x): equation for equation in equations for x in equation.outvars}
    from_totals = {}
    with_feedback = []
    failures = {}
    active = reached = of_loss = of_others = 0
    for i, (edge, (role, _)) in enumerate(zip(edges, traces.results, strict=True)):
        if i in traces.skipped:
            of_others |= events.follow(edge.value.events)
            continue
        is_statistic = role is not Role.LOSS and edge.value.reductions & of_statistics
        if is_statistic or _is_own(edge, role, events, active, traces.parts):
            continue

        # A result that no equation computes raises no doubt.
        producer = cast(JaxprEqn, producers.get(id(traces.whole.program.outvars[i])))
        step = Step(producer, None, [edge], [], (RESULTS, i), scope)
        value, is_mean = _finish_result(analysis, step, role, traces)
        bits = events.follow(value.events)
        reached |= bits
        culprit = _find_culprit(events, bits, choices)
        if culprit is not None:
            failures[i] = culprit
        if role is Role.LOSS:
            of_loss = bits
        elif culprit is not None:
            continue

        active |= bits
        if events.select(Feedback, bits & ~events.within_parts):
            with_feedback.append(i)
        if not is_mean:
            from_totals[i] = value

    axes = [x.shapes.list_example_axes(traces.parts) for x in edges]
    statistics = events.select(Feedback, events.statistics).values()
    outline = Outline(
        results=traces.results,
        from_totals=from_totals,
        with_feedback=with_feedback,
        sums=[i for i in from_totals if edges[i].value.has_ratio(traces.parts)],
        rows={i: axes[i][0] for i in from_totals if axes[i]},
        events=events,
        active=active,
        of_loss=of_loss,
        of_others=of_others,
        failures=failures,
        single_statistics=[
            x for x in statistics if x.source.reductions & analysis.operations.single_terms
        ],
        choices=choices,
    )
    return outline, reached


def _is_own(edge: Edge, role: Role, events: Events, active: int, parts: int) -> bool:
    """Whether each part reports its own value of a result."""
    shapes = edge.shapes
    if shapes.grows and shapes.growth != parts ** shapes.count_longer_axes():
        return True
    bits = events.follow(edge.value.events)
    if edge.value.is_gathered or bits & events.get_doubts(Mixing.SOLVED):
        return False
    if role is Role.WEIGHTED:  # Its weight is right, unless the feedback has changed it.
        return not events.select(Feedback, bits & active & ~events.within_parts & ~events.keys)
    return role in (Role.DECLARED, Role.SUMMED)


def _finish_result(
    analysis: Analysis, step: Step, role: Role, traces: Traces
) -> tuple[Value, bool]:
    """The value of a result, and whether it is merged from those of the parts as usual."""
    (edge,) = step.edges
    value = edge.value
    exchanges = analysis.exchanges
    is_declared = role in (Role.DECLARED, Role.SUMMED)
    if value.is_gathered or (edge.shapes.grows and value.kind is Kind.WHOLE):
        return value, False
    if edge.shapes.grows:
        layout = value.layout or PLAIN
        if is_declared or layout == PLAIN or not (layout.is_known and traces.has_order):
            return value, True
        return exchanges.gather(edge, step), False
    if (
        value.kind is Kind.EXAMPLES and not is_declared
    ):  # Something unknown has reduced the examples.
        doubt = exchanges.doubt(step, Mixing.NEEDS_ORDER)
        return value._replace(events=value.events | doubt), True

    is_state = role is Role.STATE and value.kind is Kind.SUM
    if is_declared or (value.has_ratio(1) and not (is_state and traces.shares_state)):
        return value, True
    return exchanges.take_total(edge, step), False


def _find_culprit(events: Events, bits: int, choices: Choices) -> Doubt | None:
    """If the events cannot be computed, the first among them that combines examples."""
    reasons = [Mixing.UNSOLVED]
    if not choices.keep:
        reasons += [Mixing.NEEDS_ORDER, Mixing.CERTAIN, Mixing.NUMBERS]
    failed = events.select(Doubt, bits & events.get_doubts(*reasons))
    if not failed:
        return None
    solved = events.select(Doubt, bits & events.get_doubts(Mixing.SOLVED))
    return next(
        (x for x in solved.values() if x.reads_weights), [*solved.values(), *failed.values()][0]
    )


def _mark_statistics(analysis: Analysis, traces: Traces, edges: list[Edge], keep: Keep) -> int:
    """Keeps batch normalization in its part, and returns the bits of its reductions.

    The same formula is a term of the loss, as in Barlow Twins, if it reaches the loss without a layer, unless
    it is trained and has running statistics.
    """
    events = analysis.events
    in_loss = events.follow_after_layers(edges[LOSS].value)
    before_layers = events.follow(events.before_layers) & ~in_loss
    of_state = 0
    for edge, result in zip(edges, traces.results, strict=True):
        if result.role in (Role.STATE, Role.CARRIED):
            of_state |= edge.value.reductions

    found = analysis.operations.normalizations.list_found()
    if keep >= Keep.SUMS_IN_MODEL:
        feedback = events.select(Feedback, before_layers).items()
        found += [(bit, x.source.reductions) for bit, x in feedback if x.source.reads_weights]
    of_statistics = 0
    for bits, reductions in found:
        feedback = events.select(Feedback, bits)
        sizes = [get_tapped_type(traces.whole.program, x.whole).size for x in feedback.values()]
        is_last_layer = max(sizes, default=0) > 1 and any(
            x.source.is_trained for x in feedback.values()
        )
        if bits & before_layers or (reductions & of_state and is_last_layer):
            events.statistics |= sum(feedback)
            of_statistics |= reductions
    return of_statistics
