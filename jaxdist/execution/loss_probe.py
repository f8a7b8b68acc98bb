"""Runs a function in place of the loss on every worker, with the arguments of the next step."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import Mesh

from jaxdist import worker
from jaxdist.algorithms.base import State
from jaxdist.execution import program
from jaxdist.execution.loss.batch_axes import find_axes
from jaxdist.execution.loss.model_calls import Inputs, Weights
from jaxdist.execution.sharding.global_batches import give_to_workers
from jaxdist.execution.step import prepare_loss, step_key
from jaxdist.execution.step_spec import StepSpec
from jaxdist.type_aliases import PyTree
from jaxdist.worker.sequential_vmap import isolate

MOST_PAIRS = 4
SMALL_CHANGE = 0.1


class Sample(NamedTuple):
    """The arguments of a step, on its devices. `leading` is 1 if the batch has an axis of steps."""

    state: State
    batch: PyTree
    leading: int = 0


def probe_workers(
    spec: StepSpec, mesh: Mesh, sample: Sample, test: Callable[..., jax.Array]
) -> np.ndarray:
    """Whether each boolean of `test` is true on any worker. All processes call this, and get the same.

    The test gets the leaves of the arguments of the loss twice, for two parts of the batch.
    """

    def test_worker(state: State, batch: PyTree) -> jax.Array:
        weights, inputs, key, _ = prepare_loss(spec, state, batch, step_key(spec, state))
        weights = weights._replace(trained=jax.tree.map(_perturb, weights.trained))

        def test_pair(weights: Weights, inputs: Inputs, key: jax.Array, pair: Any) -> jax.Array:
            cast = [spec.loss.cast(weights, inputs._replace(batch=part)) for part in pair]
            return test(*(jax.tree.leaves((arguments, key)) for arguments in cast))

        def test_pairs(weights: Weights, inputs: Inputs, key: jax.Array, pairs: Any) -> jax.Array:
            return lax.map(partial(test_pair, weights, inputs, key), pairs).any(0)

        return isolate(test_pairs)(weights, inputs, key, _stack_pairs(spec, batch))

    @jax.jit
    def probe_loss(state: State, batch: PyTree) -> jax.Array:
        batch = give_to_workers(spec, batch, leading=sample.leading)
        if sample.leading:
            batch = jax.tree.map(lambda x: x[0], batch)
        in_axes = program.STATE_AXES, 0 if spec.axes.is_mapped else None
        over_workers = program.make_worker_map(spec, mesh)
        return over_workers(test_worker, in_axes, 0)(state, batch).any(0)

    return jax.device_get(probe_loss(sample.state, sample.batch))


def _stack_pairs(spec: StepSpec, batch: PyTree) -> tuple[PyTree, PyTree]:
    """A worker's first and last microbatches, because a batch may be sorted, or its batch and another's."""
    count = spec.execution.accumulate
    if count == 1:
        return jax.tree.map(lambda x: x[None], (batch, worker.shift(batch, 1)))
    leaves, structure = jax.tree.flatten(batch)
    axes = find_axes(spec.execution.batch_axes, batch)

    def stack(x: jax.Array, axis: int | None, numbers: range) -> jax.Array:
        parts = [x] * count if axis is None else jnp.split(x, count, axis)
        return jnp.stack([parts[number] for number in numbers])

    pairs = min(count // 2, MOST_PAIRS)
    first, last = (
        structure.unflatten(map(partial(stack, numbers=numbers), leaves, axes, strict=True))
        for numbers in (range(pairs), range(-1, -pairs - 1, -1))
    )
    return first, last


def _perturb(weight: jax.Array) -> jax.Array:
    """All examples may have the same loss at the start: with a layer of zeros, or at a reference model."""
    if not jnp.issubdtype(weight.dtype, jnp.floating):
        return weight
    phase = jnp.ones(weight.shape, jnp.float32)
    for axis in range(weight.ndim):
        phase *= axis + 1.5 + lax.broadcasted_iota(jnp.float32, weight.shape, axis)
    change = (SMALL_CHANGE * jnp.sin(phase) ** 2).astype(weight.dtype)
    return weight + change * (weight + (weight == 0).all().astype(weight.dtype))
