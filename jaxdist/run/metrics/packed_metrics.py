"""Packs the metrics of many steps and all workers into one array, which the host fetches with one read.

Devices run their programs in order. If the packing is dispatched before the next step, the host can read the
array while that step runs, and the devices never wait for it.
"""

import itertools
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jaxdist.execution.loss.declared_metrics import Declared, is_declared
from jaxdist.type_aliases import PyTree

# The metrics returned by `trainer.step` with `metrics="workers"` and `finite=True`. Those of `trainer.steps`
# have a leading axis of steps.
Metrics = Mapping[str, Any]
# The metrics with one entry per worker.
PER_WORKER = ("workers", "active", "finite", "schedule_counts")
# Integers are sent as two floats, because a float32 holds only 24 bits.
HALF = 1 << 16
# The time to compile a program grows faster than the number of its arguments.
MAX_CALLS_PER_PROGRAM = 32


class CallMetrics(NamedTuple):
    """The metrics of one call that go into records. After a scan, each has a leading axis of steps.

    Attributes:
      counts: those of the optimizers' schedules, by the name of their rate: `[workers]`.
      declared: the scalar metrics that are no plain means, by name: leaves `[workers]`.
      shared: the scalars of the algorithm's report, by name.
      values: the scalar metrics of loss and aux, by name: `[workers]`.
      active: whether each worker has taken part: `[workers]`; None if all have.
      finite: whether each worker's loss and gradient are finite: `[workers, 1 + leaves]`.
    """

    counts: dict[str, Any]
    declared: dict[str, Declared]
    shared: dict[str, Any]
    values: dict[str, Any]
    active: Any
    finite: Any


class PackedMetrics(NamedTuple):
    """The metrics of some calls with the same number of steps, on their way to the host.

    Attributes:
      calls: the metrics of each call, by its first step.
      array: `[steps, workers, columns]` in every process, with further steps as padding. The columns are the
        parts of `counts`, `declared`, `shared` and `values`, each sorted by name, then `active`, and whether
        all is finite.
    """

    calls: dict[int, CallMetrics]
    array: jax.Array | np.ndarray


def pack(calls: Mapping[int, Metrics], mesh: Mesh, *, capacity: int) -> list[PackedMetrics]:
    """Starts to gather the metrics of some calls in a single message, and waits for nothing.

    Args:
      calls: the metrics returned by each call, by its first step. They may be on the host already.
      mesh: the devices that hold them.
      capacity: the maximum number of steps; inputs are padded to it, so that one program is compiled.

    Returns:
      One result for each sequence of calls with the same number of steps.
    """
    results = []
    for _, group in itertools.groupby(calls, lambda step: calls[step]["finite"].shape):
        selected = {step: _select_scalars(calls[step]) for step in group}
        results.append(PackedMetrics(selected, _gather([*selected.values()], mesh, capacity)))
    return results


def _select_scalars(metrics: Metrics) -> CallMetrics:
    step_axes = metrics["finite"].ndim - 2
    shared = {
        name: x for name, x in metrics.items() if name not in PER_WORKER and x.ndim == step_axes
    }
    scalars = scalar_metrics(metrics["workers"], axes=step_axes + 1)
    declared = {name: x for name, x in scalars.items() if is_declared(x)}
    values = {name: x for name, x in scalars.items() if name not in declared}
    counts = metrics.get("schedule_counts", {})
    return CallMetrics(counts, declared, shared, values, metrics.get("active"), metrics["finite"])


def scalar_metrics(values: PyTree, *, axes: int = 1) -> dict[str, Any]:
    """The scalar metrics in loss and aux, by name; nested names are joined with dots.

    A record has the parts of a complex metric as NAME.real and NAME.imag.

    Args:
      values: the metrics of a call, leaves `[workers, ...]` or `[steps, workers, ...]`.
      axes: the number of leading axes, 1 or 2.

    >>> ones = np.ones(4, np.float32)
    >>> list(scalar_metrics({"loss": ones, "heads": {"left": ones, "map": np.ones((4, 8))}, "no": None}))
    ['heads.left', 'loss']
    """
    leaves = jax.tree_util.tree_leaves_with_path(values, is_leaf=is_declared)
    return {
        jax.tree_util.keystr(path, simple=True, separator="."): x
        for path, x in leaves
        if jax.tree.leaves(x)[0].ndim == axes
    }


def count_steps(call: CallMetrics) -> int:
    """The number of steps of a call."""
    return call.finite.shape[0] if call.finite.ndim == 3 else 1


def count_columns(arrays: Iterable[Any]) -> int:
    """The number of columns that these metrics take."""
    return sum(2 if is_split(x) or jnp.iscomplexobj(x) else 1 for x in arrays)


def is_split(x: Any) -> bool:
    """Whether an array has an integer dtype that is too wide for float32."""
    return jnp.issubdtype(x.dtype, jnp.integer) and x.dtype.itemsize >= 4


def _gather(calls: list[CallMetrics], mesh: Mesh, capacity: int) -> jax.Array | np.ndarray:
    if isinstance(calls[0].finite, np.ndarray):
        return _pack_with(np, calls)

    padded_count = max(len(calls), capacity // count_steps(calls[0]))
    if padded_count <= MAX_CALLS_PER_PROGRAM:
        array = _pack_and_replicate(_pad(calls, padded_count), mesh)
    else:
        size = MAX_CALLS_PER_PROGRAM
        pieces = [_pack(_pad(calls[i : i + size], size)) for i in range(0, len(calls), size)]
        array = _join_and_replicate(_pad(pieces, -(-padded_count // size)), mesh)
    array.copy_to_host_async()
    return array


def _pad(items: list[Any], length: int) -> list[Any]:
    return items + items[-1:] * (length - len(items))


@jax.jit
def _pack(calls: Sequence[CallMetrics]) -> jax.Array:
    return _pack_with(jnp, calls)


@partial(jax.jit, static_argnums=1)
def _pack_and_replicate(calls: Sequence[CallMetrics], mesh: Mesh) -> jax.Array:
    return _replicate(_pack_with(jnp, calls), mesh)


@partial(jax.jit, static_argnums=1)
def _join_and_replicate(pieces: Sequence[jax.Array], mesh: Mesh) -> jax.Array:
    return _replicate(jnp.concatenate(pieces), mesh)


def _replicate(x: jax.Array, mesh: Mesh) -> jax.Array:
    return jax.lax.with_sharding_constraint(x, NamedSharding(mesh, PartitionSpec()))


def _pack_with(numpy: Any, calls: Sequence[CallMetrics]) -> Any:
    """Makes `PackedMetrics.array`, with `numpy` or with `jax.numpy`."""
    join = numpy.concatenate if calls[0].finite.ndim == 3 else numpy.stack
    steps = jax.tree.map(lambda *arrays: join(arrays), *calls)
    is_finite = steps.finite.all(-1)
    is_active = numpy.ones_like(is_finite) if steps.active is None else steps.active

    shared = [
        numpy.broadcast_to(x[:, None], is_finite.shape) for x in jax.tree.leaves(steps.shared)
    ]
    arrays = jax.tree.leaves((steps.counts, steps.declared, shared, steps.values))
    parts = [part for x in arrays for part in _split(x)]
    dtype = jnp.result_type(float)
    return numpy.stack([x.astype(dtype) for x in (*parts, is_active, is_finite)], axis=-1)


def unpack(table: np.ndarray, like: PyTree) -> PyTree:
    """Reads the leaves of a tree from the first columns of `[..., columns]`, in double precision."""
    columns = iter(np.moveaxis(table, -1, 0))

    def read(x: Any) -> np.ndarray:
        column = next(columns).astype(np.float64)
        if is_split(x):
            return HALF * column + next(columns)
        if jnp.iscomplexobj(x):
            return np.stack([column, next(columns)], axis=-1).view(np.complex128)[..., 0]
        return column

    return jax.tree.map(read, like)


def _split(x: Any) -> tuple[Any, ...]:
    """Splits wide integers into high and low halves, and complex numbers into real and imaginary parts."""
    if is_split(x):
        return x // HALF, x % HALF
    return (x.real, x.imag) if jnp.iscomplexobj(x) else (x,)
