"""Runs a function in place of the loss on every worker, with the arguments of the next step."""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import Mesh

from jaxdist.algorithms.base import State
from jaxdist.execution import program
from jaxdist.execution.sharding.global_batches import give_to_workers
from jaxdist.execution.step import prepare_loss, step_key
from jaxdist.execution.step_spec import StepSpec
from jaxdist.type_aliases import PyTree
from jaxdist.worker.sequential_vmap import isolate

SMALL_WEIGHT = 0.1


class Sample(NamedTuple):
    """The arguments of a step, on its devices. `leading` is 1 if the batch has an axis of steps."""

    state: State
    batch: PyTree
    leading: int = 0


def probe_workers(
    spec: StepSpec, mesh: Mesh, sample: Sample, test: Callable[..., jax.Array]
) -> np.ndarray:
    """Whether each boolean of `test` is true on any worker. All processes call this, and get the same.

    The test gets the leaves of the weights, the inputs and the key, with all of a worker's examples.
    """

    def test_worker(state: State, batch: PyTree) -> jax.Array:
        weights, inputs, key, _ = prepare_loss(spec, state, batch, step_key(spec, state))
        weights = weights._replace(trained=jax.tree.map(_replace_zeros, weights.trained))
        return isolate(test)(*jax.tree.leaves((spec.loss.cast(weights, inputs), key)))

    @jax.jit
    def probe_loss(state: State, batch: PyTree) -> jax.Array:
        batch = give_to_workers(spec, batch, leading=sample.leading)
        if sample.leading:
            batch = jax.tree.map(lambda x: x[0], batch)
        in_axes = program.STATE_AXES, 0 if spec.axes.is_mapped else None
        over_workers = program.make_worker_map(spec, mesh)
        return over_workers(test_worker, in_axes, 0)(state, batch).any(0)

    return jax.device_get(probe_loss(sample.state, sample.batch))


def _replace_zeros(weight: jax.Array) -> jax.Array:
    """Gives small, different values to an array of zeros, which would give all examples the same loss."""
    if not jnp.issubdtype(weight.dtype, jnp.floating):
        return weight
    phase = jnp.ones(weight.shape, jnp.float32)
    for axis in range(weight.ndim):
        phase *= axis + 1.5 + lax.broadcasted_iota(jnp.float32, weight.shape, axis)
    values = (SMALL_WEIGHT * jnp.sin(phase) ** 2).astype(weight.dtype)
    return weight + values * (weight == 0).all().astype(weight.dtype)
