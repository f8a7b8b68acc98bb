"""Lowers an algorithm's update with one device per worker, so that its messages can be inspected."""

from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import AbstractMesh, AxisType

from jaxdist import keys, worker
from jaxdist.algorithms.base import State
from jaxdist.execution import worker_map
from jaxdist.execution.trainer import Trainer
from jaxdist.features import compose, partition, statistics
from jaxdist.type_aliases import Params


def lowered_update(trainer: Trainer, params: Params) -> Any:
    """The lowered program of an update, without the loss; its devices need not exist.

    Args:
      trainer: provides the algorithm and the number of workers.
      params: all parameters, or their shapes.
    """
    algorithm = trainer.algorithm

    def update(state: State) -> State:
        grads = worker.vary(algorithm.gradient_at(state))
        value = worker.vary(jnp.zeros((), jnp.result_type(float)))
        active = None if algorithm.active is None else worker.vary(algorithm.active(state))
        objective = jax.tree_util.Partial(lambda value, params: value, value)
        given = {"key": keys.key(0), "value": value, "objective": objective}
        new = algorithm.update(grads, state, **given)
        updated = partition.unchanged(state)
        updated = statistics.without_skipped(algorithm, state, new, updated, active=active)
        new = compose.with_statistics(algorithm, state, new, updated, active=active)
        return State(new.step, new.shared, worker.vary(new.local))

    mesh = AbstractMesh((trainer.workers,), (worker.AXIS,), axis_types=(AxisType.Auto,))
    axes = worker_map.STATE_AXES
    mapped = worker_map.over_workers(update, (axes,), axes, workers=trainer.workers, mesh=mesh)
    state = trainer.abstract_state(params)
    shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), state)
    return jax.jit(mapped).trace(shapes).lower(lowering_platforms=("cpu",))
