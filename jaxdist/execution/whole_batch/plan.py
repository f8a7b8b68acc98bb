"""The loss of one part of a batch, whose mean over the parts is the loss of the whole batch.

The totals that this loss needs are computed first, in passes over the parts. For a masked mean that is only
the count, which needs no model. Where the loss is affine in a sum, each part takes its own term for it.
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
from jaxdist.execution.whole_batch.values import Kind
from jaxdist.type_aliases import Params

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


class Plan:
    """How the parts of a batch compute a loss that is not simply the mean of theirs.

    Args:
      split: how the batch is split.
      result: the shapes of what the loss of a part returns.
      outline: that of the loss.
      programs: its two halves.

    Attributes:
      passes: those before the gradient, in their order.
      is_circular: whether a total depends on itself, so that no order exists.
      adjoint_passes: the number of further ones, which find the derivative that feedback gives its totals.
    """

    def __init__(self, split: Split, result: Any, outline: Outline, programs: Programs) -> None:
        self.split = split
        self.outline = outline
        self.programs = programs
        self._result = result
        events = outline.events

        needed = 0
        for feedback in programs.feedback.values():
            needed |= feedback.source.events
        loss = outline.from_totals.get(LOSS)
        self._of_loss = {} if loss is None else events.select(Total, loss.events)
        is_affine = loss is None or loss.is_affine
        self._affine = [b for b, x in self._of_loss.items() if is_affine and x.source.is_trained]
        needed |= sum(bit for bit in self._of_loss if bit not in self._affine)
        passes = self._order_passes(events.select(Total, events.follow(needed)))
        self.passes = passes or []
        self.is_circular = passes is None

        trained = events.select(Feedback, outline.of_loss & ~events.within_parts).values()
        self.adjoint_passes = sum(
            any(x.source.is_trained and x.source.events & sum(each.totals) for x in trained)
            for each in self.passes
        )

    def _order_passes(self, totals: dict[int, Total]) -> list[Pass] | None:
        events = self.outline.events
        passes = []
        while totals:
            pending = sum(totals)
            ready = {
                b: x for b, x in totals.items() if not events.follow(x.source.events) & pending
            }
            if not ready:
                return None
            # The model runs as seldom as possible.
            ready = {b: x for b, x in ready.items() if not x.source.reads_weights} or ready
            sources = [x.source for x in ready.values()]
            fed = [b for b in self.programs.feedback if any(x.events & b for x in sources)]
            passes.append(Pass([*ready], fed, any(x.reads_weights for x in sources)))
            totals = {bit: x for bit, x in totals.items() if bit not in ready}
        return passes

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
        return jax.grad(compute_loss)(
            {b: x for b, x in parts.totals.items() if totals[b].source.is_trained}
        )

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
            is_metric = self.outline.results[i].role is Role.METRIC
            dtype = shapes[i].dtype
            if is_metric and (dtype.itemsize < 4 or not jnp.issubdtype(dtype, jnp.inexact)):
                dtype = jnp.float32
            results[i] = jnp.zeros(shapes[i].shape, dtype)
        loss, aux = structure.unflatten([results[i] for i in range(len(shapes))])
        return loss, {**aux, OWNS: stack_over_parts({b: owns[b] for b in self.list_totals(later)})}

    def _feed(self, bits: list[int], arguments: list[Any], parts: Parts) -> Arrays:
        position = parts.first + parts.number
        return self.programs.compute_feedback(bits, arguments, parts.totals, position)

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

        def find_change(bit: int) -> jax.Array:
            """Zero, with the derivative of the term."""
            term = find_term(bit)
            return term - lax.stop_gradient(term)

        totals = dict(parts.totals)
        for bit, total in self._of_loss.items():
            if bit in self._affine:
                totals[bit] = find_term(bit)
            elif total.source.is_trained:
                totals[bit] = totals[bit] + find_change(bit)
        if LOSS not in results:
            results = self.programs.compute_results([LOSS], arguments, totals)

        loss = results[LOSS]
        for bit, adjoint in parts.adjoints.items():
            loss += (adjoint * find_change(bit)).sum().astype(loss.dtype)
        return loss


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class Parts:
    """What the loss of one part knows of the whole batch.

    Attributes:
      plan: how it computes the loss; None if that is the mean over the parts.
      rows: the path in aux and the axis of each array that has a row for each example.
      first: the position in the whole batch of this worker's first microbatch.
      number: that of this microbatch within the worker.
      totals: those that the passes have computed, by their bits.
      shares: for an extreme, the factor of each microbatch in its derivative.
      adjoints: the derivative that feedback gives a total.
    """

    plan: Plan | None = field(metadata={"static": True})
    rows: declared_metrics.RowAxes = field(metadata={"static": True})
    first: jax.Array
    number: jax.Array
    totals: Arrays = field(default_factory=dict)
    shares: Arrays = field(default_factory=dict)
    adjoints: Arrays = field(default_factory=dict)


def list_arguments(weights: Weights, inputs: Inputs, key: jax.Array) -> list[Any]:
    """The leaves that the traces of the loss take."""
    return jax.tree.leaves((weights, inputs._replace(parts=None), key))


def stack_over_parts(arrays: Arrays) -> dict[int, Rows]:
    """Declares arrays so that those of all microbatches are stacked, and not averaged."""
    return {bit: Rows(x[None]) for bit, x in arrays.items()}
