"""Gathers the workers' metrics of many steps at once, and checks them for NaN and infinity."""

import itertools
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jaxdist.errors import NotFinite
from jaxdist.execution.private_gradient import SAMPLE_SIZE
from jaxdist.execution.trainer import Trainer
from jaxdist.run.memory import is_large
from jaxdist.storage.metric_records import ALWAYS, DISTANCE, MEASURED, SENT
from jaxdist.type_aliases import PyTree

# The metrics returned by `trainer.step` with `metrics="workers"` and `finite=True`. Those of `trainer.steps`
# have a leading axis of steps.
Metrics = Mapping[str, Any]
# The metrics with one entry per worker.
PER_WORKER = ("workers", "active", "finite")
# These describe the update of a worker, and are no means over its examples.
OF_UPDATE = ("gradient_norm", "learning_rate", "skipped_steps")
# Integers are sent as two floats, because a float32 holds only 24 bits.
HALF = 1 << 16
# The names that the run itself writes into its records.
RESERVED_NAMES = frozenset((*ALWAYS, SENT, *MEASURED, DISTANCE)) - {"loss"}


def step_records(
    calls: Mapping[int, Metrics],
    trainer: Trainer,
    params: PyTree,
    *,
    capacity: int,
    taken: Collection[str] = RESERVED_NAMES,
) -> Iterator[tuple[int, dict[str, float]]]:
    """Gathers the metrics of some calls in a single message, and yields a record for each step.

    The records are equal on all processes. Means over the active workers are computed on the host, so that
    they do not depend on how workers are distributed over devices.

    Args:
      calls: the metrics returned by each call, by its first step.
      params: parameters, for the names of the leaves.
      capacity: the maximum number of steps; inputs are padded to it, so that one program is compiled.
      taken: reserved names, see `name_in_record`.

    Yields:
      `(step, record)`, in order.

    Raises:
      NotFinite: a loss or gradient is not finite; the message names the first such step, worker and leaf.
    """
    for several, group in itertools.groupby(calls.items(), lambda call: _holds_steps(call[1])):
        yield from _records_of_calls(
            [*group], trainer, params, capacity=capacity, several=several, taken=taken
        )


def _records_of_calls(
    calls: list[tuple[int, Metrics]],
    trainer: Trainer,
    params: PyTree,
    *,
    capacity: int,
    several: bool,
    taken: Collection[str],
) -> Iterator[tuple[int, dict[str, float]]]:
    """The records of calls that all have one step, or all have several."""
    results = [result for _, result in calls]
    values = scalar_metrics(results[0]["workers"], axes=1 + several)
    names = sorted(values)
    scalars = [
        {name: x for name, x in result.items() if name not in PER_WORKER} for result in results
    ]
    scalars = jax.device_get(scalars)
    each = results[0]["finite"].shape[0] if several else 1
    padded = [*results, *results[-1:] * (capacity // each - len(results))]
    columns_of_calls = [
        (
            [scalar_metrics(result["workers"], axes=1 + several)[name] for name in names],
            result.get("active"),
            result["finite"],
        )
        for result in padded
    ]
    packed = _fetch_packed(columns_of_calls, trainer.mesh)[: len(results) * each]
    sound = np.all(packed[..., -1] > 0, axis=1)
    reported = {name for name, x in scalars[0].items() if x.ndim == int(several)}
    is_private = trainer.spec.loss.is_private
    means = _weigh_samples(packed, values) if is_private else _means(packed, values)
    called = [name_in_record(name, {*taken, *reported}) for name in means]
    rows = [*zip(*means.values(), strict=True)]
    for place, ((first, result), numbers) in enumerate(zip(calls, scalars, strict=True)):
        shared = {name: numbers[name].reshape(each).tolist() for name in sorted(reported)}
        for offset in range(each):
            row = place * each + offset
            if not sound[row]:
                all_finite = fetch_global(result["finite"], trainer)
                check_finite(first + offset, all_finite[offset] if several else all_finite, params)
            line = dict(zip(called, rows[row], strict=True))
            if is_private and not line[SAMPLE_SIZE]:
                line = {name: x for name, x in line.items() if name in (*OF_UPDATE, SAMPLE_SIZE)}
            yield first + offset, line | {name: float(x[offset]) for name, x in shared.items()}


def _means(packed: np.ndarray, values: Mapping[str, Any]) -> dict[str, list[float]]:
    """Averages each metric over the active workers, and returns its value at each step by name.

    Args:
      packed: the result of `_fetch_packed`.
      values: the scalar metrics of a call, for their names and dtypes.
    """
    active = packed[..., -2] > 0
    totals = np.where(active[..., None], packed[..., :-2], 0).sum(1, dtype=np.float64)
    columns = iter((totals / np.maximum(active.sum(1), 1)[:, None]).T)
    means: dict[str, np.ndarray] = {}
    for name in sorted(values):
        if _is_split(values[name]):
            means[name] = HALF * next(columns) + next(columns)
            continue
        for part in (".real", ".imag") if jnp.iscomplexobj(values[name]) else ("",):
            means[f"{name}{part}"] = next(columns).astype(packed.dtype)
    return {name: mean.tolist() for name, mean in means.items()}


def _weigh_samples(packed: np.ndarray, values: Mapping[str, Any]) -> dict[str, list[float]]:
    """`_means` for DP-SGD, where each worker counts by the size of its sample."""
    earlier = [np.zeros((), x.dtype) for name, x in values.items() if name < SAMPLE_SIZE]
    sizes = packed[..., sum(len(_parts(x)) for x in earlier)]
    totals = sizes.sum(1, keepdims=True)
    active_workers = packed[..., -2].sum(1, keepdims=True)

    weighted = packed.copy()
    weighted[..., :-2] *= (sizes * active_workers / np.maximum(totals, 1))[..., None]
    unweighted = {name: x for name, x in _means(packed, values).items() if name in OF_UPDATE}
    return _means(weighted, values) | unweighted | {SAMPLE_SIZE: totals[:, 0].tolist()}


def _holds_steps(result: Metrics) -> bool:
    """Whether a call had several steps; for a single step, `finite` is `[workers, 1 + leaves]`."""
    return result["finite"].ndim == 3


def scalar_metrics(values: PyTree, *, axes: int = 1) -> dict[str, jax.Array]:
    """The scalar metrics in loss and aux, by name; nested names are joined with dots.

    A record has the parts of a complex metric as NAME.real and NAME.imag.

    Args:
      values: the metrics of a call, leaves `[workers, ...]` or `[steps, workers, ...]`.
      axes: the number of leading axes, 1 or 2.

    >>> ones = np.ones(4, np.float32)
    >>> list(scalar_metrics({"loss": ones, "heads": {"left": ones, "map": np.ones((4, 8))}, "no": None}))
    ['heads.left', 'loss']
    """
    leaves = jax.tree_util.tree_leaves_with_path(values)
    return {
        jax.tree_util.keystr(path, simple=True, separator="."): x
        for path, x in leaves
        if x.ndim == axes
    }


def name_in_record(name: str, taken: Collection[str]) -> str:
    """The name of an aux metric in a record: its own name, or `aux.NAME` if that is reserved.

    Args:
      name: the name in aux.
      taken: the reserved names; one that ends in "/" reserves all names with this prefix.

    >>> [name_in_record(name, {"step", "test/"}) for name in ("accuracy", "step", "test", "test/accuracy")]
    ['accuracy', 'aux.step', 'test', 'aux.test/accuracy']
    """
    evaluation = name[: name.find("/") + 1]
    return f"aux.{name}" if name in taken or evaluation in taken else name


Columns = Sequence[tuple[Sequence[Any], Any, Any]]


def _fetch_packed(calls: Columns, mesh: Mesh) -> np.ndarray:
    """Packs metrics, activity and finiteness of all workers: `[steps, workers, numbers + 2]`, on the host."""
    if jax.process_count() == 1:
        # A program would wait for the steps in flight, and the devices would then wait for the host.
        return _packed(jax.device_get(calls), np)
    return np.asarray(_gathered(calls, mesh))


@partial(jax.jit, static_argnums=1)
def _gathered(calls: Columns, mesh: Mesh) -> jax.Array:
    return jax.lax.with_sharding_constraint(
        _packed(calls, jnp), NamedSharding(mesh, PartitionSpec())
    )


def _packed(calls: Columns, numpy: Any) -> Any:
    """Does the packing of `_fetch_packed`, with `numpy` or with `jax.numpy`."""
    dtype = jnp.result_type(float)

    def rows(numbers: Sequence[Any], active: Any, finite: Any) -> Any:
        all_finite = finite.all(-1)
        everybody = numpy.ones_like(all_finite) if active is None else active
        parts = [y for x in numbers for y in _parts(x)]
        columns = [x.astype(dtype) for x in (*parts, everybody, all_finite)]
        return numpy.stack(columns, axis=-1).reshape(-1, finite.shape[-2], len(columns))

    return numpy.concatenate([rows(*call) for call in calls])


def _is_split(x: Any) -> bool:
    """Whether an array has an integer dtype that is too wide for float32."""
    return jnp.issubdtype(x.dtype, jnp.integer) and x.dtype.itemsize >= 4


def _parts(x: Any) -> tuple[Any, ...]:
    """Splits wide integers into high and low halves, and complex numbers into real and imaginary parts."""
    if _is_split(x):
        return x // HALF, x % HALF
    return (x.real, x.imag) if jnp.iscomplexobj(x) else (x,)


def fetch_global(x: jax.Array, trainer: Trainer) -> np.ndarray:
    """Fetches an array that is sharded over the devices of all processes, in every process."""
    # A single process, or a replicated array, needs no communication.
    if jax.process_count() > 1 and not x.is_fully_replicated:
        x = _replicated(x, trainer.mesh)
    return np.asarray(x)


@partial(jax.jit, static_argnums=1)
def _replicated(x: jax.Array, mesh: Mesh) -> jax.Array:
    return jax.lax.with_sharding_constraint(x, NamedSharding(mesh, PartitionSpec()))


@jax.jit
def finite_points(points: PyTree) -> jax.Array:
    """Whether each worker's parameters are finite: leaves `[workers, ...]` -> `[workers, leaves]`."""
    leaves = jax.tree.leaves(points)
    return jnp.stack([jnp.isfinite(x).reshape(len(x), -1).all(1) for x in leaves], axis=1)


def finite_check(trainer: Trainer) -> Callable[[PyTree], jax.Array]:
    """Returns a function of a state that tells whether the parameters of each worker are finite."""
    # A large model has no room for a copy of its parameters.
    fused = jax.jit(lambda state: finite_points(trainer.programs.gradient_at(state)))
    return lambda state: (
        fused(state) if is_large(trainer, state) else finite_points(trainer.gradient_at(state))
    )


def check_finite(step: int, finite: np.ndarray, params: PyTree, *, of: str = "gradient") -> None:
    """Raises an error if a value is NaN or infinite.

    Args:
      step: the step of the values.
      finite: `metrics["finite"]`, bool `[workers, 1 + leaves]`, or without the column of the loss.
      params: parameters, for the names of the leaves.
      of: what the leaves are, for the message.

    Raises:
      NotFinite: names the step, the worker and the leaf.
    """
    leaves, _ = jax.tree_util.tree_flatten_with_path(params)
    names = [f"{of}{jax.tree_util.keystr(path)}" for path, _ in leaves]
    names = ["loss", *names][-finite.shape[1] :]
    bad = np.argwhere(~finite)
    if len(bad):
        worker, leaf = bad[0]
        raise NotFinite(
            f"step {step}: worker {worker} has a value that is not finite in its {names[leaf]} ({len(bad)} "
            "such leaves in all workers); any checkpoints are kept; check the data of this step, use a "
            "smaller learning rate, or skip such steps: optax.apply_if_finite(optimizer, 5)",
            step=step,
            worker=int(worker),
        )
