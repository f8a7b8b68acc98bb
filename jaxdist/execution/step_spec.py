"""Everything that determines what a step computes."""

from typing import NamedTuple, Protocol

import jax

from jaxdist.adapter.roles import NOTHING, Untrained
from jaxdist.algorithms.base import Algorithm
from jaxdist.dp_sgd.sampling import PoissonBatch
from jaxdist.execution.gradient import LocalLoss
from jaxdist.execution.loss import batch_axes
from jaxdist.execution.loss.mixed_precision import resolve_precision
from jaxdist.execution.loss.traced_loss import TracedLoss
from jaxdist.execution.options import Execution
from jaxdist.execution.sharding.worker_axes import WorkerAxes
from jaxdist.type_aliases import PyTree


class StateSpec(Protocol):
    """The fields of `StepSpec` that are needed to create, map and shard a state."""

    @property
    def algorithm(self) -> Algorithm:
        """The distributed optimizer."""
        ...

    @property
    def workers(self) -> int:
        """The number of workers."""
        ...

    @property
    def execution(self) -> Execution:
        """The options of the run."""
        ...

    @property
    def axes(self) -> WorkerAxes:
        """The mesh axes of a worker."""
        ...

    @property
    def untrained(self) -> Untrained:
        """The arrays that are not trained."""
        ...

    @property
    def first(self) -> int:
        """The index of worker 0 among all sites."""
        ...

    @property
    def initial_scale(self) -> float | None:
        """The value at which the loss scale begins; None if there is none."""
        ...


class StepSpec(NamedTuple):
    """Everything that determines what a step computes.

    Attributes:
      algorithm: the distributed optimizer.
      loss: loss and gradient of one worker.
      workers: number of workers.
      alone: whether no two workers share a device.
      seed: seed of the random keys.
      execution: the options of the run.
      axes: the mesh axes over which a worker is spread.
      traced: the trace of the user's loss, which `loss` evaluates.
      untrained: the arrays of the model that are not trained; they are part of the algorithm's state.
      first: the index of worker 0 among the workers of all sites that train one model.
      is_of_run: whether the metrics go into the records of a run, which hold only numbers.
      loss_scale: the value at which a loss scale begins, if one is needed; None if it is turned off.
    """

    algorithm: Algorithm
    loss: LocalLoss
    workers: int
    alone: bool
    seed: int
    execution: Execution
    axes: WorkerAxes
    traced: TracedLoss
    untrained: Untrained = NOTHING
    first: int = 0
    is_of_run: bool = False
    loss_scale: float | None = None

    @property
    def needs_scale(self) -> bool:
        """Whether the step computes in float16, as far as its loss has been traced, and a scale is wanted."""
        is_cast = resolve_precision(self.execution.compute_dtype).loss_scale is not None
        return self.loss_scale is not None and (is_cast or self.traced.multiplies_float16)

    @property
    def initial_scale(self) -> float | None:
        """That of this step, if it has one. Under DP-SGD a scale would reveal records."""
        return self.loss_scale if self.needs_scale and not self.loss.is_private else None


def microbatch_shapes(spec: StepSpec, rows: PyTree) -> PyTree:
    """The shapes with which the loss gets the batch of one worker."""
    if spec.loss.is_private:
        examples = rows.examples if isinstance(rows, PoissonBatch) else rows
        return jax.tree.map(lambda x: jax.ShapeDtypeStruct((1, *x.shape[1:]), x.dtype), examples)
    if spec.execution.accumulate == 1:
        return rows

    axes = batch_axes.find_axes(spec.execution.batch_axes, rows)
    return batch_axes.resize_shapes(rows, axes, parts=spec.execution.accumulate)


def name_workers(spec: StepSpec) -> str:
    """The argument by which the user has asked for the workers, for messages."""
    user = spec.axes.user
    if user is not None and user.has_global_batches:
        return f"worker_axis={user.worker_axis!r}"
    return f"workers={spec.workers}"
