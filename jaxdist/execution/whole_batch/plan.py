"""The loss of one part of a batch, whose mean over the parts is the loss of the whole batch.

The totals that this loss needs are computed first, in passes over the parts. For a masked mean that is only
the count, which needs no model. Where the loss is affine in a sum, each part takes its own term for it.
Where it combines rows, as a contrastive loss does, that tail and its derivative are computed once, and each
part pulls the cotangent of its own rows back.

Gao et al., Scaling Deep Contrastive Learning Batch Size under Memory Limited Setup, 2021. arXiv:2101.06983
"""

from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from jaxdist.execution.loss import declared_metrics
from jaxdist.execution.loss.model_calls import Inputs, Weights, with_derivative
from jaxdist.execution.metrics import Rows
from jaxdist.execution.whole_batch.events import Feedback, Total
from jaxdist.execution.whole_batch.outline import LOSS, Outline, Role
from jaxdist.execution.whole_batch.programs import Arrays, Programs
from jaxdist.execution.whole_batch.values import Kind, combine
from jaxdist.type_aliases import Params
from jaxdist.utils.keys import folded
from jaxdist.worker.precision import upcast

# The key of aux that holds the parts' own values of the totals that the metrics and the state need.
OWNS = "the sums of the parts"


class Split(NamedTuple):
    """How a batch is split.

    Attributes:
      microbatches: their number in each worker.
      workers: the number of workers whose totals are merged; 1 if each has a loss of its own.
      is_global: whether a sum is the total over these workers, and not their mean.
      averages_sums: whether a metric that is a plain sum is reported as that mean all the same.
    """

    microbatches: int
    workers: int = 1
    is_global: bool = False
    averages_sums: bool = False

    @property
    def parts(self) -> int:
        """The number of parts in the batch whose constants, such as its length, the loss sees."""
        return self.microbatches * (self.workers if self.is_global else 1)


class Pass(NamedTuple):
    """Totals that can be computed together, and the feedback that they need; both by their bits."""

    totals: list[int]
    feedback: list[int]
    runs_model: bool


def order_passes(outline: Outline) -> list[Pass] | None:
    """The passes before the gradient; None if a total depends on itself."""
    events = outline.events
    feedback = outline.feedback
    needed = 0
    for each in feedback.values():
        needed |= each.source.events
    if LOSS in outline.from_totals:
        of_loss = events.select(Total, outline.from_totals[LOSS].events)
        needed |= sum(of_loss.keys() - _list_affine_totals(outline))

    totals = events.select(Total, events.follow(needed))
    passes = []
    while totals:
        pending = sum(totals)
        ready = {b: x for b, x in totals.items() if not events.follow(x.source.events) & pending}
        if not ready:
            return None
        # The model runs as seldom as possible.
        ready = {b: x for b, x in ready.items() if not x.source.reads_weights} or ready
        sources = [x.source for x in ready.values()]
        fed = [b for b in feedback if any(x.events & b for x in sources)]
        passes.append(Pass([*ready], fed, any(x.reads_weights for x in sources)))
        totals = {bit: x for bit, x in totals.items() if bit not in ready}
    return passes


def _list_affine_totals(outline: Outline) -> list[int]:
    loss = outline.from_totals.get(LOSS)
    if loss is None or not loss.is_affine:
        return []
    return [b for b, x in outline.events.select(Total, loss.events).items() if x.source.is_trained]


class Tail(NamedTuple):
    """A loss that combines rows, with its derivatives.

    Attributes:
      value: the loss.
      of_totals: its derivative with respect to each total; of rows, those of this worker's microbatches.
      of_weights: that with respect to the weights that the tail reads itself, by their position.
    """

    value: jax.Array
    of_totals: Arrays
    of_weights: Arrays


class Plan:
    """How the parts of a batch compute a loss that is not simply the mean of theirs.

    Args:
      split: how the batch is split.
      result: the shapes of what the loss of a part returns.
      outline: that of the loss.
      programs: its two halves.

    Attributes:
      passes: those before the gradient, in their order.
      adjoint_passes: the number of further ones, which find the derivative that feedback gives its totals.
      has_tail: whether the loss is computed once, from the rows of all parts.
    """

    def __init__(self, split: Split, result: Any, outline: Outline, programs: Programs) -> None:
        self.split = split
        self.outline = outline
        self.programs = programs
        self.passes = order_passes(outline) or []
        self._result = result
        events = outline.events

        loss = outline.from_totals.get(LOSS)
        self.has_tail = loss is not None and loss.is_gathered and not loss.is_affine
        self._of_loss = {} if loss is None else events.select(Total, loss.events)
        self._affine = _list_affine_totals(outline)

        trained = events.select(Feedback, outline.of_loss & ~events.within_parts).values()
        self.adjoint_passes = sum(
            any(x.source.is_trained and x.source.events & sum(each.totals) for x in trained)
            for each in self.passes
        )

    @property
    def changes_training(self) -> bool:
        """Whether the loss or the state, and not only a metric, differs from the mean over the parts."""
        return LOSS in self.outline.with_feedback or bool(self.list_results(Role.LOSS, Role.STATE))

    def list_results(self, *roles: Role) -> list[int]:
        """The results with these roles that are computed from totals."""
        return [i for i in self.outline.from_totals if self.outline.results[i].role in roles]

    def list_totals(self, indices: list[int]) -> list[int]:
        """The totals from which results are computed."""
        values = [self.outline.from_totals[i] for i in indices]
        reached = [self.outline.events.follow(x.events) for x in values]
        return [bit for bit in self.programs.totals if any(bit & x for x in reached)]

    def run_pass(self, each: Pass, weights: Weights, inputs: Inputs, key: jax.Array) -> Arrays:
        """One part's own values of the totals of a pass."""
        arguments = list_arguments(weights, inputs, key)
        fed = self._feed(each.feedback, arguments, inputs.parts)
        return self.programs.compute_owns(each.totals, arguments, fed)

    def list_common_feedback(self, parts: Parts) -> list[int]:
        """The feedback from all rows that can be computed now, and once for all microbatches."""
        bits = []
        for bit, x in self.programs.feedback.items():
            totals = self.outline.events.select(Total, x.source.events)
            is_ready = bit not in parts.fed and totals.keys() <= parts.totals.keys()
            if is_ready and x.source.is_gathered and not x.source.is_trained:
                bits.append(bit)
        return bits

    def compute_common_feedback(
        self, bits: list[int], weights: Weights, inputs: Inputs, key: jax.Array
    ) -> Arrays:
        """Some feedback; of rows, those of this worker's microbatches."""
        parts: Parts = inputs.parts
        arguments = parts.make_whole(list_arguments(weights, inputs, key))
        fed = self.programs.compute_feedback(bits, arguments, parts.totals)
        rows = [bit for bit in bits if self.programs.feedback[bit].layout is not None]
        return fed | {bit: self._take_microbatches(fed[bit], parts) for bit in rows}

    def _take_microbatches(self, stacked: jax.Array, parts: Parts) -> jax.Array:
        return lax.dynamic_slice_in_dim(stacked, parts.first, self.split.microbatches)

    def differentiate_tail(self, weights: Weights, inputs: Inputs, key: jax.Array) -> Tail:
        """The loss from its totals, which all workers compute alike."""
        parts: Parts = inputs.parts
        arguments = parts.make_whole(list_arguments(weights, inputs, key))
        count = len(jax.tree.leaves(weights.trained))
        read = {i: arguments[i] for i in self.programs.list_tail_arguments([LOSS]) if i < count}
        trained = {b: parts.totals[b] for b, x in self._of_loss.items() if x.source.is_trained}

        def compute_loss(trained: Arrays, read: Arrays) -> jax.Array:
            varied = [read.get(i, x) for i, x in enumerate(arguments)]
            return self.programs.compute_results([LOSS], varied, parts.totals | trained)[LOSS]

        value, backward = jax.vjp(compute_loss, trained, read)
        scaled = backward(parts.scale.astype(value.dtype))
        of_totals, of_weights = jax.tree.map(
            lambda x: x / parts.scale.astype(x.dtype), upcast(scaled)
        )
        return Tail(value, self.take_own_rows(of_totals, parts), of_weights)

    def take_own_rows(self, derivatives: Arrays, parts: Parts) -> Arrays:
        """Derivatives with respect to totals, with only the rows of this worker's microbatches."""
        rows = [bit for bit in derivatives if self.programs.totals[bit].layout is not None]
        stacked = {bit: self.programs.cut(bit, derivatives[bit]) for bit in rows}
        return derivatives | {bit: self._take_microbatches(x, parts) for bit, x in stacked.items()}

    def find_adjoints(self, weights: Weights, inputs: Inputs, key: jax.Array) -> Arrays:
        """The derivative of one part's loss with respect to the totals in its feedback."""
        parts: Parts = inputs.parts
        arguments = list_arguments(weights, inputs, key)

        def compute_loss(trained: Arrays) -> jax.Array:
            varied = replace(parts, totals=parts.totals | trained)
            fed = self._feed([*self.programs.feedback], arguments, varied)
            results, owns = self.programs.run_part(arguments, fed, prints=False)
            return self._compute_loss(results, owns, arguments, parts)

        totals = self.programs.totals
        fed = combine(Kind.WHOLE, [x.source for x in self.programs.feedback.values()]).events
        trained = {b: x for b, x in parts.totals.items() if totals[b].source.is_trained and b & fed}
        return jax.grad(compute_loss)(trained)

    def call(self, weights: Weights, inputs: Inputs, key: jax.Array) -> tuple[jax.Array, Any]:
        """The loss of one part and its aux, with zeros for what is computed from totals afterwards."""
        if not self.programs.changes_mesh:
            return self._call(weights, inputs, key)

        # JAX cannot carry residuals out of another mesh, so the gradient is taken here.
        def differentiate(weights: Weights, inputs: Inputs, key: jax.Array) -> Any:
            def call(trained: Params) -> Any:
                return self._call(Weights(trained, weights.frozen), inputs, key)

            return jax.value_and_grad(call, has_aux=True)(weights.trained)

        return with_derivative(self._call, differentiate)(weights, inputs, key)

    def _call(self, weights: Weights, inputs: Inputs, key: jax.Array) -> tuple[jax.Array, Any]:
        parts: Parts = inputs.parts
        arguments = list_arguments(weights, inputs, key)
        fed = self._feed([*self.programs.feedback], arguments, parts)
        results, owns = self.programs.run_part(arguments, fed)
        results[LOSS] = self._compute_loss(results, owns, arguments, parts)

        shapes, structure = jax.tree.flatten(self._result)
        later = [i for i in self.outline.from_totals if i != LOSS]
        for i in later:
            is_metric = self.outline.results[i].role is Role.METRIC and i not in self.outline.rows
            dtype = shapes[i].dtype
            if is_metric and (dtype.itemsize < 4 or not jnp.issubdtype(dtype, jnp.inexact)):
                dtype = jnp.float32
            results[i] = jnp.zeros(shapes[i].shape, dtype)
        loss, aux = structure.unflatten([results[i] for i in range(len(shapes))])
        unknown = [b for b in self.list_totals(later) if b not in self.list_gathered(parts)]
        return loss, {**aux, OWNS: stack_over_parts({b: owns[b] for b in unknown})}

    def list_gathered(self, parts: Parts) -> list[int]:
        """The totals that are rows, and that the passes have gathered already."""
        return [bit for bit in parts.totals if self.programs.totals[bit].layout is not None]

    def _feed(self, bits: list[int], arguments: list[Any], parts: Parts) -> Arrays:
        position = parts.first + parts.number
        others = [bit for bit in bits if bit not in parts.fed]
        fed = self.programs.compute_feedback(others, parts.make_whole(arguments), parts.totals)
        for bit in bits:
            feedback = self.programs.feedback[bit]
            array = parts.fed[bit] if bit in parts.fed else fed[bit]
            if feedback.layout is not None:
                array = array[parts.number if bit in parts.fed else position]
            if feedback.is_start:
                array = jnp.where(position == 0, array, jnp.zeros_like(array))
            fed[bit] = folded(array, parts.first_key + parts.number) if feedback.is_key else array
        return fed

    def _compute_loss(
        self, results: Arrays, owns: Arrays, arguments: list[Any], parts: Parts
    ) -> jax.Array:
        def find_term(bit: int) -> jax.Array:
            """A value whose mean over the parts is the total, and has its derivative."""
            source = self.programs.totals[bit].source
            if source.kind is Kind.SUM:
                return owns[bit] * (source.ratio or 0)
            share = parts.shares[bit][parts.number]
            return jnp.where(share > 0, owns[bit], 0) * share

        def pull_back(derivatives: Arrays) -> jax.Array | int:
            """Zero, with the derivative that the totals pass on to this part."""
            change = 0
            for bit, derivative in derivatives.items():
                if self.programs.totals[bit].layout is None:
                    change += _weigh_change(find_term(bit), derivative)
                else:
                    change += _weigh_change(owns[bit], derivative[parts.number]) * self.split.parts
            return change

        if parts.tail is not None:
            value, of_totals, of_weights = parts.tail
            direct = sum(_weigh_change(arguments[i], x) for i, x in of_weights.items())
            loss = value + jnp.asarray(pull_back(of_totals) + direct, value.dtype)
        elif LOSS in results:
            loss = results[LOSS]
        else:
            totals = dict(parts.totals)
            for bit, total in self._of_loss.items():
                if bit in self._affine:
                    totals[bit] = find_term(bit)
                elif total.source.is_trained:
                    totals[bit] = totals[bit] + _find_change(find_term(bit))
            loss = self.programs.compute_results([LOSS], parts.make_whole(arguments), totals)[LOSS]
        return loss + jnp.asarray(pull_back(parts.adjoints), loss.dtype) if parts.adjoints else loss


def _find_change(x: jax.Array) -> jax.Array:
    """Zero, with the derivative of an array."""
    return jnp.where(jnp.isfinite(x), x - lax.stop_gradient(x), 0)


def _weigh_change(x: jax.Array, derivative: jax.Array) -> jax.Array:
    return (
        (derivative * _find_change(x).astype(derivative.dtype))
        .sum()
        .real.astype(jnp.result_type(float))
    )


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class Parts:
    """What the loss of one part knows of the whole batch.

    Attributes:
      plan: how it computes the loss; None if that is the mean over the parts.
      rows: the path in aux and the axis of each array that has a row for each example.
      first: the position in the whole batch of this worker's first microbatch.
      first_key: its position among those of all workers and sites, whether they share a batch or not.
      number: that of this microbatch within the worker.
      scale: the factor of a backward pass in float16.
      batch: the arrays of the whole batch that the tail reads, by their position among the arguments.
      keys: likewise, the random keys that all parts get in place of their own.
      totals: those that the passes have computed, by their bits.
      shares: for an extreme, the factor of each microbatch in its derivative.
      fed: the results of `compute_common_feedback`.
      tail: that of `differentiate_tail`, if the plan has a tail.
      adjoints: the derivative that feedback gives a total; of rows, those of this worker's microbatches.
    """

    plan: Plan | None = field(metadata={"static": True})
    rows: declared_metrics.RowAxes = field(metadata={"static": True})
    first: jax.Array
    first_key: jax.Array
    number: jax.Array
    scale: jax.Array
    batch: Arrays = field(default_factory=dict)
    keys: Arrays = field(default_factory=dict)
    totals: Arrays = field(default_factory=dict)
    shares: Arrays = field(default_factory=dict)
    fed: Arrays = field(default_factory=dict)
    tail: Tail | None = None
    adjoints: Arrays = field(default_factory=dict)

    def make_whole(self, arguments: list[Any]) -> list[Any]:
        """The arguments of the tail, from those of a part."""
        return [self.batch.get(i, x) for i, x in enumerate(arguments)]


def list_arguments(weights: Weights, inputs: Inputs, key: jax.Array) -> list[Any]:
    """The leaves that the traces of the loss take."""
    leaves = jax.tree.leaves((weights, inputs._replace(parts=None, loss_scale=None), key))
    return [inputs.parts.keys.get(i, x) for i, x in enumerate(leaves)]


def stack_over_parts(arrays: Arrays) -> dict[int, Rows]:
    """Declares arrays so that those of all microbatches are stacked, and not averaged."""
    return {bit: Rows(x[None]) for bit, x in arrays.items()}
