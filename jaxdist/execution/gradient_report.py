"""Optional metrics of a step: gradient norm, finiteness of losses and gradients, learning rate."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.custom_batching import sequential_vmap

from jaxdist import worker
from jaxdist.algorithms.base import State
from jaxdist.algorithms.optax_tools.skipped_steps import skips_non_finite
from jaxdist.algorithms.optax_tools.spikes import skipped_in
from jaxdist.type_aliases import PyTree
from jaxdist.worker.precision import widened

RATE = "learning_rate"


def norm(grads: PyTree, *, sharded: bool = False) -> jax.Array:
    """The L2 norm over all leaves, float32; `sharded`: each worker holds a shard of the gradient."""
    square = _squared_norm(grads)
    return jnp.sqrt(worker.sum(square) if sharded else square)


def learning_rate(state: State, *, of_all: bool) -> dict[str, jax.Array]:
    """The last learning rate of an optimizer with `optax.inject_hyperparams`; empty if there is none.

    A worker's own optimizer takes precedence over a shared one; `of_all` averages its rate over workers.
    """
    if mine := _rate(state.local):
        return worker.mean(mine) if of_all else mine
    return _rate(state.shared)


def skipped_steps(state: State, *, of_all: bool) -> dict[str, jax.Array]:
    """How many steps `jd.skip_spikes` has skipped; empty if no optimizer has it. See `learning_rate`."""

    def total(x: jax.Array) -> jax.Array:
        # The personal parameters of a client pool have a count for each client.
        return (x.sum() if x.ndim else x).astype(jnp.float32)

    mine, shared = ([*map(total, skipped_in(part))] for part in (state.local, state.shared))
    counts = [*(worker.mean(mine) if of_all and mine else mine), *shared]
    return {"skipped_steps": sum(counts[1:], start=counts[0])} if counts else {}


def _rate(tree: PyTree) -> dict[str, jax.Array]:
    optimizers = jax.tree.leaves(tree, is_leaf=lambda x: hasattr(x, "hyperparams"))
    held = [optimizer.hyperparams for optimizer in optimizers if hasattr(optimizer, "hyperparams")]
    rates = [
        values[RATE] for values in held if jnp.shape(values.get(RATE, 0.0)) == () and RATE in values
    ]
    return {RATE: jnp.asarray(rates[0])} if rates else {}


def finite(value: jax.Array, grads: PyTree) -> jax.Array:
    """Whether this worker's loss and each leaf of its gradient are finite, bool `[1 + leaves]`."""

    # A sum of squares is cheaper than testing every element, and the gradient norm needs it anyway. If it
    # only overflows, `_finite` gives the answer. The workers of a device decide together, because a
    # conditional of each would compute both branches.
    def alone(_: Any, mine: Any) -> tuple[jax.Array, tuple[()]]:
        return lax.cond(jnp.isfinite(_squared_norm(mine[1])), _known_finite, _finite, *mine), ()

    def block(_: Any, mine: Any) -> tuple[jax.Array, tuple[()]]:
        squares = jax.vmap(_squared_norm)(mine[1])
        return lax.cond(jnp.isfinite(squares).all(), _known_finite, jax.vmap(_finite), *mine), ()

    return worker.together(alone, block, (), (value, grads))[0]


def finite_or_skipped(finite: jax.Array, state: State, point: PyTree) -> jax.Array:
    """`finite`, or all true if the optimizer has skipped the step and this worker's parameters are finite.

    Args:
      finite: the result of `finite`, or of `finite_of_each`.
      state: after the step.
      point: the parameters at which this worker takes its next gradient.
    """
    if not skips_non_finite(state):
        return finite
    return finite | jnp.stack([_all_finite(x) for x in jax.tree.leaves(point)]).all()


def _known_finite(value: jax.Array, grads: PyTree) -> jax.Array:
    """`finite` for a gradient that is known to be finite; `value` may hold the losses of several workers."""
    flags = jnp.ones((*value.shape, 1 + len(jax.tree.leaves(grads))), bool)
    return worker.vary(flags.at[..., 0].set(jnp.isfinite(value)))


def _finite(value: jax.Array, grads: PyTree) -> jax.Array:
    """`finite`, computed by testing every element."""
    return jnp.stack([_all_finite(x) for x in (value, *jax.tree.leaves(grads))])


@jax.jit  # Leaves of one shape, and the runs of a sweep, share a trace.
def _all_finite(x: jax.Array) -> jax.Array:
    """Whether all numbers of an array are finite.

    XLA on CPU is slow at reducing booleans, and its maximum of floating-point numbers may miss a NaN. As an
    integer, the magnitude of a finite number is smaller than those of infinity and NaN.
    """
    if jnp.iscomplexobj(x):
        return _all_finite(x.real) & _all_finite(x.imag)
    bits = jnp.dtype(f"int{8 * x.dtype.itemsize}")
    magnitudes, infinity = (
        lax.bitcast_convert_type(jnp.abs(y), bits) for y in (x, jnp.asarray(jnp.inf, x.dtype))
    )
    return jnp.max(magnitudes, initial=0) < infinity


def finite_of_each(
    value: jax.Array,
    common: PyTree,
    gradient: Callable[..., Any],
    point: PyTree,
    batch: PyTree,
    key: jax.Array,
) -> jax.Array:
    """`finite` for each worker of a device that computed only their mean gradient.

    If the mean gradient is finite, so is the gradient of every worker. Else each worker recomputes its own,
    in sequence, so that only one gradient is in memory.

    Args:
      value: this worker's loss.
      common: the mean gradient, the same for all workers of a device.
      gradient: `gradient(point, batch, key)` -> `((loss, aux), grads)` of one worker.
      point: the parameters, the same for all workers.
      batch: this worker's batch.
      key: this worker's key.
    """

    @sequential_vmap
    def alone(point: PyTree, batch: PyTree, key: jax.Array) -> jax.Array:
        (value, _), grads = gradient(point, batch, key)
        return worker.vary(_finite(value, grads))

    def fine(*_: Any) -> jax.Array:
        return _known_finite(value, common)

    # A sum of squares costs half as much as isfinite of every number. If the sum only overflows, `alone`
    # gives the exact answer.
    return lax.cond(jnp.isfinite(_squared_norm(common)), fine, alone, point, batch, key)


def _squared_norm(grads: PyTree) -> jax.Array:
    parts = [
        y
        for x in jax.tree.leaves(grads)
        for y in ((x.real, x.imag) if jnp.iscomplexobj(x) else (x,))
    ]
    squares = (jnp.sum(jnp.square(x)).astype(jnp.float32) for x in widened(parts))
    return sum(squares, start=jnp.float32(0))
