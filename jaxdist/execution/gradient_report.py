"""Optional metrics of a step: norms, finiteness of losses and gradients, learning rate."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.custom_batching import sequential_vmap

from jaxdist import worker
from jaxdist.algorithms.base import State
from jaxdist.algorithms.features import partition, personal
from jaxdist.algorithms.optax_tools.schedule_counts import find_rate_counts
from jaxdist.algorithms.optax_tools.skipped_steps import skips_non_finite
from jaxdist.algorithms.optax_tools.spikes import find_skip_counts
from jaxdist.type_aliases import PyTree
from jaxdist.utils.per_array import summarize_each
from jaxdist.worker import scope
from jaxdist.worker.precision import upcast

RATE = "learning_rate"
OUTER_RATE = "outer_learning_rate"


def norm(grads: PyTree, *, sharded: bool = False) -> jax.Array:
    """The L2 norm over all leaves, float32; `sharded`: each worker holds a shard of the gradient."""
    square = _squared_norm(grads)
    return jnp.sqrt(worker.sum(square) if sharded else square)


def measure_parameters(old: PyTree, new: PyTree) -> dict[str, jax.Array]:
    """The L2 norms of the trained arrays after a step, and of their change in it."""
    change = jax.tree.map(jnp.subtract, upcast(new), upcast(old))
    return {"parameter_norm": norm(new), "update_norm": norm(change)}


def learning_rate(state: State, *, average: bool) -> dict[str, jax.Array]:
    """The last learning rate of an optimizer with `optax.inject_hyperparams`; empty if there is none.

    A worker's own optimizer takes precedence over a shared one; `average` averages its rate over workers.
    """
    local_rate = _find_learning_rate(state.local)
    if not local_rate:
        return _find_learning_rate(state.shared)
    return worker.mean(local_rate) if average else local_rate


def schedule_counts(state: State) -> dict[str, jax.Array]:
    """The counts at which the optimizers will evaluate their schedules next, by the name of their rate.

    As in `learning_rate`, a worker's own optimizer takes precedence for `RATE`.
    """
    state = personal.unwrap(partition.inner_state(state))
    nodes = jax.tree.leaves(state.shared, is_leaf=lambda x: hasattr(x, "outer"))
    outer_states = [getattr(node, "outer", None) for node in nodes]

    counts = {}
    for name, optimizer_states in {
        RATE: (state.local, state.shared),
        OUTER_RATE: outer_states,
    }.items():
        scalars = [x for x in find_rate_counts(optimizer_states) if x.ndim == 0]
        if scalars:
            counts[name] = scalars[0]
    return counts


def skipped_steps(state: State, *, average: bool) -> dict[str, jax.Array]:
    """How many steps `jd.skip_spikes` has skipped; empty if no optimizer has it. See `learning_rate`."""

    def total(x: jax.Array) -> jax.Array:
        # The personal parameters of a client pool have a count for each client.
        return (x.sum() if x.ndim else x).astype(jnp.float32)

    local_counts = [total(x) for x in find_skip_counts(state.local)]
    shared_counts = [total(x) for x in find_skip_counts(state.shared)]
    if average and local_counts:
        local_counts = worker.mean(local_counts)

    counts = local_counts + shared_counts
    if not counts:
        return {}
    return {"skipped_steps": sum(counts[1:], start=counts[0])}


def _find_learning_rate(tree: PyTree) -> dict[str, jax.Array]:
    for node in jax.tree.leaves(tree, is_leaf=lambda x: hasattr(x, "hyperparams")):
        hyperparams = getattr(node, "hyperparams", {})
        if RATE in hyperparams and jnp.shape(hyperparams[RATE]) == ():
            return {RATE: jnp.asarray(hyperparams[RATE])}
    return {}


def finite(value: jax.Array, grads: PyTree) -> jax.Array:
    """Whether this worker's loss and each leaf of its gradient are finite, bool `[1 + leaves]`."""
    if scope.current().sums_by_layer:
        # `rewrites/overlap_gradients.py` moves this form into the backward pass, together with the sum over
        # workers. The conditional below would keep a second copy of the gradient in memory.
        leaves = (value, *jax.tree.leaves(grads))
        return jnp.stack([lax.reduce_and(jnp.isfinite(x), range(x.ndim)) for x in leaves])

    # A sum of squares is cheaper than testing every element, and the gradient norm needs it anyway. If it
    # only overflows, `_flag_elementwise` gives the answer. The workers of a device decide together, because
    # a conditional of each would compute both branches.
    def alone(_: tuple[()], results: tuple[jax.Array, PyTree]) -> tuple[jax.Array, tuple[()]]:
        value, grads = results
        is_finite = jnp.isfinite(_squared_norm(grads))
        return lax.cond(is_finite, _flag_loss_only, _flag_elementwise, value, grads), ()

    def block(_: tuple[()], results: tuple[jax.Array, PyTree]) -> tuple[jax.Array, tuple[()]]:
        values, grads = results
        is_finite = jnp.isfinite(jax.vmap(_squared_norm)(grads)).all()
        return lax.cond(is_finite, _flag_loss_only, jax.vmap(_flag_elementwise), values, grads), ()

    flags, _ = worker.together(alone, block, (), (value, grads))
    return flags


def finite_or_skipped(finite: jax.Array, state: State, point: PyTree) -> jax.Array:
    """`finite`, or all true if the optimizer has skipped the step and this worker's parameters are finite.

    Args:
      finite: the result of `finite`, or of `flag_finite_per_worker`.
      state: after the step.
      point: the parameters at which this worker takes its next gradient.
    """
    if not skips_non_finite(state):
        return finite
    return finite | summarize_each(_all_finite, jax.tree.leaves(point)).all()


def _flag_loss_only(value: jax.Array, grads: PyTree) -> jax.Array:
    """`finite` for a gradient that is known to be finite; `value` may hold the losses of several workers."""
    flags = jnp.ones((*value.shape, 1 + len(jax.tree.leaves(grads))), bool)
    return worker.vary(flags.at[..., 0].set(jnp.isfinite(value)))


def _flag_elementwise(value: jax.Array, grads: PyTree) -> jax.Array:
    """`finite`, computed by testing every element."""
    return summarize_each(_all_finite, [value, *jax.tree.leaves(grads)])


@jax.jit  # Leaves of one shape, and the runs of a sweep, share a trace.
def _all_finite(x: jax.Array) -> jax.Array:
    """Whether all numbers of an array are finite.

    XLA on CPU is slow at reducing booleans, and its maximum of floating-point numbers may miss a NaN. As an
    integer, the magnitude of a finite number is smaller than those of infinity and NaN.
    """
    if jnp.iscomplexobj(x):
        return _all_finite(x.real) & _all_finite(x.imag)

    integer = jnp.dtype(f"int{8 * x.dtype.itemsize}")
    infinity = jnp.asarray(jnp.inf, x.dtype)
    magnitude_bits = lax.bitcast_convert_type(jnp.abs(x), integer)
    infinity_bits = lax.bitcast_convert_type(jnp.abs(infinity), integer)
    return jnp.max(magnitude_bits, initial=0) < infinity_bits


def flag_finite_per_worker(
    value: jax.Array,
    mean_grads: PyTree,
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
      mean_grads: the mean gradient, the same for all workers of a device.
      gradient: `gradient(point, batch, key)` -> `((loss, aux), grads)` of one worker.
      point: the parameters, the same for all workers.
      batch: this worker's batch.
      key: this worker's key.
    """

    @sequential_vmap
    def recompute(point: PyTree, batch: PyTree, key: jax.Array) -> jax.Array:
        (value, _), grads = gradient(point, batch, key)
        return worker.vary(_flag_elementwise(value, grads))

    def check_loss_only(*_: Any) -> jax.Array:
        return _flag_loss_only(value, mean_grads)

    # A sum of squares costs half as much as isfinite of every number. If the sum only overflows, `recompute`
    # gives the exact answer.
    is_finite = jnp.isfinite(_squared_norm(mean_grads))
    return lax.cond(is_finite, check_loss_only, recompute, point, batch, key)


def _squared_norm(grads: PyTree) -> jax.Array:
    real_arrays = []
    for x in jax.tree.leaves(grads):
        if jnp.iscomplexobj(x):
            real_arrays += [x.real, x.imag]
        else:
            real_arrays.append(x)

    squares = (jnp.sum(jnp.square(x)).astype(jnp.float32) for x in upcast(real_arrays))
    return sum(squares, start=jnp.float32(0))
