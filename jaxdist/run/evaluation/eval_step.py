"""Compiles the evaluation step, `Evaluation.measure`, for one model or for each worker's model."""

from collections.abc import Callable
from functools import cache
from typing import Any, NamedTuple

import jax
import numpy as np
from jax import lax
from jax.sharding import Mesh, NamedSharding, PartitionSpec, make_single_device_sharding

from jaxdist import worker
from jaxdist.execution import frozen, worker_map
from jaxdist.execution.loss.model_calls import on_split_model
from jaxdist.execution.one_model import wrap_in_mesh
from jaxdist.execution.sharding import mirrors
from jaxdist.execution.sharding.placement import local_workers, put_batch, rows_in
from jaxdist.execution.sharding.worker_axes import NO_AXES, WorkerAxes
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils import keys

# The random keys of evaluations are folded with this number first. No run has so many steps, so no training
# step uses the same key.
MEASURE = np.uint32(2**32 - 1)


def traced_measure(
    measure: Callable[[Params, PyTree, jax.Array], PyTree],
    params: Params,
    batch: PyTree,
    *,
    per_worker: bool = False,
    axes: WorkerAxes = NO_AXES,
) -> Any:
    """Traces an evaluation's `measure` for one model, and returns the jaxpr.

    Args:
      measure: as for `measure_on`.
      params: parameters of one model, as arrays or shapes.
      batch: arrays or shapes.
      per_worker: whether the first axis of the batch is the worker axis.
      axes: the mesh axes over which one worker is sharded.

    Example:
      >>> traced_measure(lambda params, batch, key: batch.sum(), np.ones(3), np.ones((4, 3))).out_avals
      [ShapedArray(float32[])]
    """

    def shape(x: Any) -> jax.ShapeDtypeStruct:
        whole = jax.eval_shape(lambda: x) if np.isscalar(x) else x
        dtype = jax.dtypes.canonicalize_dtype(whole.dtype, allow_extended_dtype=True)
        return jax.ShapeDtypeStruct(whole.shape[per_worker:], dtype)

    key = jax.eval_shape(lambda: keys.key(0))
    return jax.make_jaxpr(on_split_model(measure, axes))(params, jax.tree.map(shape, batch), key)


def batch_shardings(batch: PyTree, mesh: Mesh, *, per_worker: bool = False) -> PyTree:
    """The shardings of an evaluation's batch. As in a step, the devices along "fsdp" share its examples."""

    def of_leaf(x: Any) -> NamedSharding:
        count = (*np.shape(x)[per_worker:], 0)[0]
        is_shared = "fsdp" in mesh.shape and count > 0 and count % mesh.shape["fsdp"] == 0
        return NamedSharding(
            mesh, PartitionSpec(*[worker.AXIS] * per_worker, *["fsdp"] * is_shared)
        )

    return jax.tree.map(of_leaf, batch)


class Measure(NamedTuple):
    """The jitted forms of an evaluation step on a mesh.

    The results of a worker stay on that worker's devices, so processes do not wait for each other and may be
    at different batches. They wait only if the parameters of one worker are spread over several processes.

    Attributes:
      put: `put(batch)` returns the batch on the devices, for `readout` and `workers`. With `per_worker` it
        may have the rows of this process's workers only.
      readout: `readout(params, batch, index)` returns the measure of one model. With `per_worker`, one
        measure for the examples of each worker: leaves `[workers, ...]`.
      workers: `workers(points, batch, index)` returns the measure of each worker's model, leaves `[workers,
        ...]`. The frozen arrays of `points` have no worker axis.
      sharding: the sharding of leaves `[workers, ...]`.
      alone: `alone(params, batch, index)` computes `readout` on one device of this process, from a batch on
        the host.
    """

    put: Callable[[PyTree], PyTree]
    readout: Callable[[Params, PyTree, np.int32], PyTree]
    workers: Callable[[Params, PyTree, np.int32], PyTree]
    sharding: NamedSharding
    alone: Callable[[Params, PyTree, np.int32], PyTree]


def measure_on(
    mesh: Mesh,
    measure: Callable[[Params, PyTree, jax.Array], PyTree],
    *,
    workers: int,
    seed: int,
    per_worker: bool = False,
    axes: WorkerAxes = NO_AXES,
) -> Measure:
    """Compiles a measure for a mesh, once for each shape of a batch.

    Args:
      mesh: the mesh of a trainer.
      measure: `measure(params, batch, key)` returns a pytree of arrays, for one model. It must not
        communicate.
      workers: number of workers.
      seed: seed of the keys. Batch number `index` gets the same key at every evaluation and for every worker.
      per_worker: whether each worker has its own examples: leaves `[workers, examples, ...]`.
      axes: the mesh axes over which one worker is sharded.

    Example:
      >>> import jax.numpy as jnp, jaxdist as jd
      >>> mesh = jax.make_mesh((2,), ("worker",), axis_types=(jax.sharding.AxisType.Auto,))
      >>> error = measure_on(mesh, lambda x, batch, key: jnp.sum(batch - x), workers=4, seed=0)
      >>> batch = error.put(np.float32([1, 2, 3]))
      >>> float(error.readout(jnp.float32(1.0), batch, np.int32(0)))
      3.0
      >>> error.workers(jnp.float32([0, 1, 2, 3]), batch, np.int32(0)).tolist()
      [6.0, 3.0, 0.0, -3.0]
    """
    replicated = NamedSharding(mesh, PartitionSpec())
    of_workers = NamedSharding(mesh, PartitionSpec(worker.AXIS))

    def keyed(params: Params, batch: PyTree, index: jax.Array) -> PyTree:
        key = jax.random.fold_in(jax.random.fold_in(keys.key(seed), MEASURE), index)
        return on_split_model(measure, axes)(params, batch, key)

    def over_workers(axis_of_params: int | None) -> Callable[..., PyTree]:
        mapped = worker_map.over_workers(
            lambda changing, fixed, *more: keyed(changing.joined(fixed), *more),
            (axis_of_params, None, 0 if per_worker else None, None),
            0,
            workers=workers,
            mesh=mesh,
            layouts=lambda: mirrors.by_shape(axes.layouts),
        )
        return lambda params, *more: mapped(*frozen.split_frozen(params), *more)

    def jitted(function: Callable[..., PyTree], result: NamedSharding) -> Callable[..., PyTree]:
        return jax.jit(lambda *args: lax.with_sharding_constraint(function(*args), result))

    held = local_workers(mesh, workers)

    def put(batch: PyTree) -> PyTree:
        rows = rows_in(batch, held, workers=workers, axis=0) if per_worker else None
        return put_batch(batch, batch_shardings(batch, mesh, per_worker=per_worker), rows)

    @cache
    def on_one_device() -> Callable[..., PyTree]:
        return jax.jit(wrap_in_mesh(keyed, Mesh(mesh.local_devices[:1], (worker.AXIS,))))

    def alone(params: Params, batch: PyTree, index: np.int32) -> PyTree:
        device = make_single_device_sharding(mesh.local_devices[0])
        return on_one_device()(
            params, put_batch(batch, jax.tree.map(lambda _: device, batch)), index
        )

    of_one_model = jitted(wrap_in_mesh(keyed, mesh, axes), replicated)
    return Measure(
        put=put,
        readout=jitted(over_workers(None), of_workers) if per_worker else of_one_model,
        workers=jitted(over_workers(0), of_workers),
        sharding=of_workers,
        alone=alone,
    )
