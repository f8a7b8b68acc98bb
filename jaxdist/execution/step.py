"""One training step of one worker, as pure functions."""

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any, Literal, NamedTuple, Protocol

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import Mesh

from jaxdist import worker
from jaxdist.adapter.roles import NOTHING, Untrained
from jaxdist.algorithms.base import UPDATE, Algorithm, MeanUpdate, State
from jaxdist.algorithms.features import compose, partition, statistics
from jaxdist.communication import reduction
from jaxdist.dp_sgd.sampling import PoissonBatch
from jaxdist.errors import Refused
from jaxdist.execution import gradient_report, loss_scaling
from jaxdist.execution.gradient import LocalLoss, where_active
from jaxdist.execution.loss import after_update, batch_axes, counters, declared_metrics, legacy_keys
from jaxdist.execution.loss.declared_metrics import Declared
from jaxdist.execution.loss.microbatch_state import loss_scales
from jaxdist.execution.loss.mixed_precision import resolve_precision
from jaxdist.execution.loss.model_calls import UPDATED, Inputs, Weights
from jaxdist.execution.loss.traced_loss import TracedLoss
from jaxdist.execution.sharding import mirrors, state_sharding
from jaxdist.execution.sharding.spreading import SpreadExamples, should_spread
from jaxdist.execution.sharding.worker_axes import WorkerAxes
from jaxdist.processes import threads
from jaxdist.simulation.clock import Clock
from jaxdist.simulation.network import Network
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils import keys
from jaxdist.utils.arguments import check_count, is_count
from jaxdist.worker import layout
from jaxdist.worker.shapes import ceil_div


class Execution(NamedTuple):
    """Execution options of an experiment, which do not depend on the algorithm; `jd.execute` takes them too.

    Attributes:
      accumulate: split each worker's examples into this many microbatches, computed one after the other.
        Loss, aux and gradient are averaged over them in float32 or wider. A loss that divides by the sum of
        its own mask needs weights to stay exact: `jd.data.mask_weights`.
      compute_dtype: cast floating parameters and examples to this dtype inside the loss
        (`jnp.bfloat16`); the state stays as it is. `jnp.float16` comes with dynamic loss scaling. A
        `jd.MixedPrecision` exempts some arrays.
      batch_axes: which leaves of a batch hold examples: a pytree prefix of the batch, like `in_axes` of
        `jax.vmap`. 0 marks examples; None marks other leaves (class weights, running statistics), which
        `accumulate` does not split and `compute_dtype` does not cast. Keys missing in a dict default to 0.
      reproducible: give the same bits for any layout of workers on devices and processes. Replaces each
        reduction over workers by a gather, and computes the workers of a device one after the other.
      model_axes: further mesh axes with their sizes, over which one worker is spread: `(("fsdp", 4),)`.
        Used by `jd.Experiment`; `jd.execute` takes the mesh itself.
      sharding: how parameters are split over these axes: a function `(path, shape) -> PartitionSpec`, or a
        pytree of `PartitionSpec` shaped like the parameters. None means the model's own annotations, else the
        largest dimension over an axis named "fsdp".
      overlap: compile a separate branch for each variant of a step, where the algorithm sends something
        different from step to step (a fragment in turn, a time-varying graph). An accelerator then computes
        the gradient while the message is in flight. The results are the same; compile time grows with the
        number of variants. No effect if the message depends on the gradient. On GPUs a model that scans over
        its layers needs it even if all steps are alike; see docs/overlap.md.
      clock: simulated compute times, reported in `metrics["simulated_seconds"]` (see `jd.timed`). Algorithms
        that take a clock themselves always report it.
      network: simulated cost of messages in seconds; needs a clock.
      bucket_bytes: leaves smaller than this are sent together. None means a default for the backend.
      finite: report in `metrics["finite"]`, bool `[workers, 1 + leaves]`, whether each worker's loss
        and each leaf of its gradient, in `jax.tree.leaves` order, is finite. Sends nothing. `"or skipped"`:
        all are true as well if the optimizer skips such steps (`optax.apply_if_finite`), and the worker's
        parameters stay finite.
      gradient_norm: report the L2 norm of the gradient over all leaves: of the mean gradient if the algorithm
        steps along it (`all_reduce`), otherwise of each worker's gradient.
      learning_rate: report the learning rate of an optimizer made by `optax.inject_hyperparams`: that of the
        worker's own optimizer if it has one, otherwise that of the shared optimizer.
      metrics: `"mean"` reports loss and aux averaged over workers; this costs one small all-reduce per step,
        at which workers wait for each other. `"workers"` reports each worker's values in
        `metrics["workers"]`, leaves `[workers, ...]`, and sends nothing. If not all workers take part in
        every step, `metrics["active"]`, bool `[workers]`, marks those that did; the others report zeros.
        A value of `jd.metrics` keeps its wrapper there.
      spread_examples: spread the examples of each worker over the devices that the workers leave idle, also
        across hosts. They form the mesh axis "examples", along which the parameters are replicated. The loss
        still sees the worker's whole batch, so results change only by rounding. `"auto"` spreads them on
        accelerators and over several processes, unless `reproducible` is set.
      compiler_options: options of XLA for the training step, as for `jax.jit`. They take precedence over
        jaxdist's own defaults for GPUs, and the value None leaves an option at XLA's default.
    """

    accumulate: int = 1
    compute_dtype: Any = None
    batch_axes: Any = 0
    reproducible: bool = False
    model_axes: tuple[tuple[str, int], ...] = ()
    sharding: Any = None
    overlap: bool = False
    clock: Clock | None = None
    network: Network | None = None
    bucket_bytes: int | None = None
    finite: bool | Literal["or skipped"] = False
    gradient_norm: bool = False
    learning_rate: bool = False
    metrics: Literal["mean", "workers"] = "mean"
    spread_examples: SpreadExamples = False
    compiler_options: Mapping[str, Any] | None = None

    def make_mesh(
        self,
        workers: int,
        *,
        batch_size: int | None = None,
        devices: Sequence[Any] | None = None,
        by_process: bool = False,
    ) -> Mesh:
        """The mesh of a run with these options, for example to load pretrained weights onto it.

        Args:
          workers: the number of workers.
          batch_size: the examples of a worker in a step. If it is known, `spread_examples` takes no more
            devices than get examples.
          devices: the devices to choose from. None means all.
          by_process: whether each worker has to stay in the process that has its data, as with
            `jd.data.ProcessLocal`.
        """
        threads.size_pool()  # This has to happen before JAX initializes its devices.
        available = jax.devices() if devices is None else devices
        is_spread = should_spread(self.spread_examples, available, reproducible=self.reproducible)
        microbatch_size = None
        if batch_size is not None:
            microbatch_size = ceil_div(batch_size, check_count("accumulate", self.accumulate))
        return state_sharding.default_mesh(
            int(workers) if is_count(workers) else 1,  # `check_mesh` rejects an invalid number.
            devices,
            model_axes=self.model_axes,
            by_process=by_process,
            spread_examples=is_spread,
            examples=microbatch_size,
        )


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

    @property
    def is_of_run(self) -> bool:
        """Whether the step has the options with which a run gets the metrics for its records."""
        return self.execution.finite == "or skipped" and self.execution.metrics == "workers"


class StepOutputs(NamedTuple):
    """What one worker reports after a step.

    Attributes:
      values: loss and aux; empty if their means are part of the report.
      active: whether the worker took part in the step; (): all workers always do.
      finite: whether the loss and each leaf of the gradient are finite; (): not requested.
      declared: the metrics of `jd.metrics`, for which `values` or the report has placeholders.
    """

    values: dict[str, Any]
    active: Any
    finite: Any
    declared: list[Declared]


class Gradient(NamedTuple):
    """What a worker computes from its batch.

    Attributes:
      loss: this worker's loss.
      aux: its metrics, with placeholders for the declared ones.
      declared: the metrics of `jd.metrics`.
      updated: the new values of the model's mutable arrays, by their index.
      grads: its gradient, or if `_shares_gradient` the mean over the workers of its device.
      terms: the loss and aux that go into a mean over all workers; averaged like `grads`.
    """

    loss: jax.Array
    aux: dict[str, Any]
    declared: list[Declared]
    updated: dict[int, Any]
    grads: Params
    terms: tuple[jax.Array, dict[str, Any]]


class Reduced(NamedTuple):
    """The algorithm's update, the gradient that it takes, and the metrics that were averaged with it."""

    update: Callable[..., State]
    grads: PyTree
    means: dict[str, Any]
    is_shard: bool = False


Stepped = tuple[State, tuple[StepOutputs, dict[str, Any]]]


def initial_state(spec: StateSpec, params: Params) -> State:
    """The initial state of one worker."""
    state = loss_scaling.add_scale(spec.algorithm.init(params), _get_initial_scale(spec))
    return State(state.step, state.shared, worker.vary(state.local))


def _get_initial_scale(spec: StateSpec) -> float | None:
    return resolve_precision(spec.execution.compute_dtype).loss_scale


def gradient_point(spec: StateSpec, state: State) -> Params:
    """The parameters at which this worker takes its next gradient, as a per-worker value."""
    # JAX sums the gradient with respect to a shared value over all workers, without a warning.
    return worker.vary(spec.algorithm.gradient_at(state))


def evaluation_point(spec: StepSpec, state: State) -> Params:
    """The parameters at which this worker's model is evaluated, as a per-worker value."""
    read_params = spec.algorithm.evaluated_at or spec.algorithm.gradient_at
    return worker.vary(read_params(state))


def worker_step(
    spec: StepSpec, state: State, batch: PyTree, *, branch: int | None = None
) -> Stepped:
    """One step of one worker.

    Args:
      spec: the step to run.
      state: the state; its local part is this worker's.
      batch: this worker's examples.
      branch: the variant of the step, if each variant is compiled separately; None: the algorithm selects it
        from the step number.

    Returns:
      The next state, this worker's outputs, and the algorithm's report.
    """
    algorithm = spec.algorithm
    key = step_key(spec, state)
    weights, inputs, loss_key, key_masks = prepare_loss(spec, state, batch, key)
    active = None if algorithm.active is None else worker.vary(algorithm.active(state))

    gradient = _compute_gradient(spec, weights, inputs, loss_key, active)
    updated = legacy_keys.flip_bits(gradient.updated, key_masks)
    reduced = _reduce_gradient(spec, gradient, batch)

    scale = inputs.loss_scale
    overflow = None
    if scale is not None:
        overflow = loss_scaling.detect_overflow(algorithm, state, reduced.grads, scale)
        reduced = reduced._replace(grads=loss_scaling.zero_gradient(overflow, reduced.grads))

    variant = {} if branch is None else {"branch": branch}
    update = partial(
        reduced.update,
        reduced.grads,
        state,
        key=jax.random.fold_in(key, UPDATE),
        value=_withhold(gradient.loss) if spec.loss.is_private else gradient.loss,
        objective=_make_objective(spec, weights.frozen, inputs, loss_key),
        **variant,
    )
    if overflow is None:
        new_state = update()
    else:
        new_state = loss_scaling.skip_if_overflowed(overflow, update, state)
        new_state = loss_scaling.adjust_scale(new_state, overflow, active)
    new_state = _update_mutable(spec, state, new_state, updated, active, batch)

    optional_metrics = _optional_metrics(spec, state, new_state, reduced, scale)
    optional_metrics = where_active(lambda x: x, optional_metrics, active=active, alone=False)
    finite = _flag_finite(spec, new_state, gradient, reduced, (weights, inputs, loss_key))
    if overflow is not None and not isinstance(finite, tuple):
        finite |= overflow.has_occurred  # An overflow is no divergence.
    report = {} if algorithm.report is None else algorithm.report(new_state)

    # An entry of aux replaces an optional metric of the same name.
    if reduced.means:
        values = {}
        report = {**optional_metrics, **reduced.means, **report}
    else:
        values = {**optional_metrics, "loss": gradient.loss, **gradient.aux}
    outputs = StepOutputs(values, () if active is None else active, finite, gradient.declared)

    new_state = State(new_state.step, new_state.shared, worker.vary(new_state.local))
    return new_state, (worker.vary(outputs), report)


def step_key(spec: StepSpec, state: State) -> jax.Array:
    """The random key of the next step, which all workers share."""
    return jax.random.fold_in(keys.key(spec.seed), state.step)


def prepare_loss(
    spec: StepSpec, state: State, batch: PyTree, key: jax.Array
) -> tuple[Weights, Inputs, jax.Array, dict[int, jax.Array]]:
    """The three arguments of this worker's loss for a `step_key`, and the result of `legacy_keys.masks`."""
    loss_key = jax.random.fold_in(key, worker.global_index())
    weights, inputs = _loss_arguments(spec, state, batch)
    inputs, key_masks = _fold_worker_into_keys(spec, weights, inputs)
    inputs = inputs._replace(loss_scale=loss_scaling.read_scale(state, _get_initial_scale(spec)))
    return weights, inputs, loss_key, key_masks


def _withhold(loss: jax.Array) -> jax.Array:
    """Under DP-SGD the loss has no noise, so an algorithm that uses it has to fail."""
    return jnp.full_like(loss, jnp.nan)


def _shares_gradient(spec: StepSpec) -> bool:
    """Whether the workers of a device compute one gradient of all their examples."""
    if spec.execution.reproducible:
        # That gradient sums the examples in an order that depends on the layout.
        return False
    if spec.alone or spec.loss.is_private:
        return False
    return isinstance(spec.algorithm.update, MeanUpdate)


def _compute_gradient(
    spec: StepSpec, weights: Weights, inputs: Inputs, key: jax.Array, active: jax.Array | None
) -> Gradient:
    """Evaluates the loss and its gradient, without communication. An idle worker gets zeros."""

    def compute(weights: Weights) -> Any:
        if _shares_gradient(spec):
            return spec.loss.mean_gradient(weights, inputs, key)
        values, grads = spec.loss.gradient(weights, inputs, key)
        return values, (grads, values)

    (loss, aux), (grads, terms) = where_active(compute, weights, active=active, alone=spec.alone)
    if layout.axes():
        grads = mirrors.constrain_like_params(grads, spec.axes.layouts)

    loss_term, aux_terms = terms
    metrics, declared = declared_metrics.split(_without_mutable(aux))
    metric_terms, _ = declared_metrics.split(_without_mutable(aux_terms))
    return Gradient(
        loss=loss,
        aux=metrics,
        declared=declared,
        updated=aux.get(UPDATED, {}),
        grads=grads,
        terms=(loss_term, metric_terms),
    )


def _reduce_gradient(spec: StepSpec, gradient: Gradient, batch: PyTree) -> Reduced:
    """Averages the gradient over the workers, if the algorithm needs only its mean."""
    update = spec.algorithm.update
    if not isinstance(update, MeanUpdate):
        return Reduced(update, gradient.grads, means={})

    if update.sharded or spec.algorithm.active is not None or spec.execution.metrics != "mean":
        return Reduced(update.step, update.mean(gradient.grads), means={}, is_shard=update.sharded)

    # Between processes every message costs a round trip, so loss and aux are sent with the gradient.
    grads, (loss, aux) = reduction.mean((gradient.grads, gradient.terms))
    aux = counters.with_integer_means(counters.names(batch, gradient.aux), gradient.aux, aux)
    return Reduced(update.step, grads, means={"loss": loss, **aux})


def _flag_finite(
    spec: StepSpec,
    new: State,
    gradient: Gradient,
    reduced: Reduced,
    loss_arguments: tuple[Weights, Inputs, jax.Array],
) -> jax.Array | tuple[()]:
    """Computes `StepOutputs.finite`."""
    if not spec.execution.finite:
        return ()

    if _shares_gradient(spec):
        mean_grads = gradient.grads if reduced.is_shard else reduced.grads
        finite = gradient_report.flag_finite_per_worker(
            gradient.loss, mean_grads, spec.loss.gradient, *loss_arguments
        )
    elif spec.loss.is_private:  # One record must not be able to end the run.
        finite = gradient_report.finite(jnp.zeros_like(gradient.loss), gradient.grads)
    else:
        finite = gradient_report.finite(gradient.loss, gradient.grads)

    if spec.execution.finite == "or skipped":
        return gradient_report.finite_or_skipped(finite, new, gradient_point(spec, new))
    return finite


def _loss_arguments(spec: StepSpec, state: State, batch: PyTree) -> tuple[Weights, Inputs]:
    weights = Weights(gradient_point(spec, state), partition.get_frozen_arrays(state))
    step = state.step if spec.traced.takes_step else None
    inputs = Inputs(
        batch, partition.read_mutable_tree(state), partition.get_model_layout(state), step
    )
    return weights, inputs


def _loss_argument_shapes(
    spec: StepSpec, weights: Weights, inputs: Inputs
) -> tuple[Weights, Inputs]:
    """The shapes with which the user's loss is traced: one microbatch, in the compute dtype."""
    microbatch = inputs._replace(batch=microbatch_shapes(spec, inputs.batch))
    return jax.eval_shape(spec.loss.cast, weights, microbatch)


def _update_mutable(
    spec: StepSpec,
    old: State,
    new: State,
    updated: dict[int, Any],
    active: jax.Array | None,
    batch: PyTree,
) -> State:
    """The new state with the mutable arrays from the loss and from `after_update`."""
    algorithm = spec.algorithm
    mutable = statistics.revert_if_skipped(algorithm, old, new, updated, active=active)
    if mutable is not updated:  # A loss scale has to fall in the very step that is skipped.
        weights, inputs = _loss_arguments(spec, old, batch)
        scale_indices = loss_scales(spec.traced, *_loss_argument_shapes(spec, weights, inputs))
        scales = {i: updated[i] for i in scale_indices}
        mutable = {**mutable, **scales}

    changes = after_update.compute_changes(
        spec.untrained.after_update, algorithm, new, mutable, active
    )
    return compose.with_statistics(
        algorithm, old, new, {**mutable, **changes}, active=active, of_all=changes.keys()
    )


def microbatch_shapes(spec: StepSpec, rows: PyTree) -> PyTree:
    """The shapes with which the loss gets the batch of one worker."""
    if spec.loss.is_private:
        examples = rows.examples if isinstance(rows, PoissonBatch) else rows
        return jax.tree.map(lambda x: jax.ShapeDtypeStruct((1, *x.shape[1:]), x.dtype), examples)
    if spec.execution.accumulate == 1:
        return rows

    has_examples = batch_axes.mark_example_leaves(spec.execution.batch_axes, rows)
    return batch_axes.split_shapes(rows, parts=spec.execution.accumulate, held=has_examples)


def _fold_worker_into_keys(
    spec: StepSpec, weights: Weights, inputs: Inputs
) -> tuple[Inputs, dict[int, jax.Array]]:
    """The inputs with this worker's legacy keys, and the result of `legacy_keys.masks`."""
    if inputs.layout is None or not any(map(keys.may_be_raw_key, jax.tree.leaves(inputs.mutable))):
        return inputs, {}

    key_masks = legacy_keys.masks(spec.traced, *_loss_argument_shapes(spec, weights, inputs))
    view = inputs.layout.mutable
    arrays = legacy_keys.flip_bits(view.arrays(inputs.mutable), key_masks)
    return inputs._replace(mutable=view.of(arrays)), key_masks


def _make_objective(
    spec: StepSpec, frozen: PyTree, inputs: Inputs, key: jax.Array
) -> jax.tree_util.Partial:
    """The loss of one worker as a function of the trained parameters."""

    def value(frozen: PyTree, inputs: Inputs, key: jax.Array, params: Params) -> jax.Array:
        if spec.loss.is_private:
            raise Refused(
                "differential privacy cannot be combined with an algorithm that evaluates the loss itself; "
                "use an optimizer that needs only gradients"
            )
        return spec.loss.value(Weights(params, frozen), inputs, key)

    # An overflow in a gradient that the optimizer takes itself could not be skipped.
    return jax.tree_util.Partial(value, frozen, inputs._replace(loss_scale=None), key)


def _optional_metrics(
    spec: StepSpec, old: State, new: State, reduced: Reduced, scale: jax.Array | None
) -> dict[str, Any]:
    """The optional metrics of a step. They are the same for all workers if the loss is already averaged."""
    execution = spec.execution
    average = bool(reduced.means)
    metrics = gradient_report.skipped_steps(new, average=average)
    if execution.gradient_norm:
        metrics["gradient_norm"] = gradient_report.norm(reduced.grads, sharded=reduced.is_shard)
    if execution.learning_rate:
        metrics |= gradient_report.learning_rate(new, average=average)
    if spec.is_of_run:
        metrics |= gradient_report.schedule_count(old)
    if scale is not None:
        metrics |= loss_scaling.report_scale(new, scale, average=average)
    return metrics


def _without_mutable(aux: dict[str, Any]) -> dict[str, Any]:
    return {name: x for name, x in aux.items() if name != UPDATED}


def dispatch_step(spec: StepSpec, state: State, batch: PyTree) -> Stepped:
    """One step of one worker; with `overlap`, a `lax.switch` with one branch per variant of the step."""
    variants = spec.algorithm.variants
    if not spec.execution.overlap or variants is None:
        return worker_step(spec, state, batch)

    # Each branch sends and computes the gradient: XLA overlaps nothing across the border of a branch.
    steps = [partial(worker_step, spec, branch=branch) for branch in range(variants.size)]
    return lax.switch(variants.which(state.step), steps, state, batch)


def step_metrics(
    spec: StepSpec,
    outputs: StepOutputs,
    report: dict[str, Any],
    batch: PyTree,
    *,
    over_workers: Callable[..., Any],
    leading: int = 0,
) -> dict[str, Any]:
    """The metrics of one step, or of all steps of a scan.

    Args:
      spec: the step that was run.
      outputs: leaves `[workers, ...]`, after a scan `[steps, workers, ...]`.
      report: the algorithm's report.
      batch: the batch of one step, or the stacked batches of several.
      over_workers: maps a function of one worker over all workers.
      leading: number of axes before the worker axis: 1 after a scan.
    """
    flags = {"finite": outputs.finite} if spec.execution.finite else {}
    if spec.execution.metrics == "workers":
        active = {} if spec.algorithm.active is None else {"active": outputs.active}
        values = declared_metrics.fill(outputs.values, outputs.declared)
        return {"workers": values, **report, **active, **flags}

    merged = [
        _merge_workers(spec, x, outputs.active, over_workers, leading) for x in outputs.declared
    ]
    if not outputs.values:
        return declared_metrics.fill({**report, **flags}, merged)

    # Averaging after the scan sends one message for all steps instead of one per step.
    per_worker = (outputs.values, outputs.active)
    per_worker = jax.tree.map(lambda x: jnp.moveaxis(x, leading, 0), per_worker)
    average = partial(_average_over_active, counters.names(batch, outputs.values))
    means = over_workers(average, (0, 0), None)(*per_worker)
    return declared_metrics.fill({**means, **report, **flags}, merged)


def _merge_workers(
    spec: StepSpec, metric: Declared, active: Any, over_workers: Callable[..., Any], axis: int
) -> jax.Array:
    """The value of a declared metric for the whole batch, from those of the workers along an axis."""
    if spec.execution.reproducible:  # The order of a sum over devices would depend on their number.
        gather = over_workers(worker.all_gather, (0,), None)
        metric, active = jax.tree.map(
            lambda x: jnp.moveaxis(gather(jnp.moveaxis(x, axis, 0)), 0, axis), (metric, active)
        )
    where = True if isinstance(active, tuple) else active
    return declared_metrics.merge(metric, axis, where=where).value


def _average_over_active(
    counter_names: Collection[str], values: dict[str, Any], active: Any
) -> dict[str, Any]:
    """The means over the active workers; `active` is () if all of them are."""
    means = reduction.mean(values)
    if isinstance(active, tuple):
        return counters.with_integer_means(counter_names, values, means)

    # Idle workers report zeros, so the mean over all workers divided by the active share is the mean wanted.
    share = worker.mean(active.astype(means["loss"].dtype))

    def rescale(mean: jax.Array) -> jax.Array:
        return mean / jnp.expand_dims(share, range(share.ndim, mean.ndim)).astype(mean.dtype)

    means = jax.tree.map(rescale, means)
    return counters.with_integer_means(counter_names, values, means, active=active)
