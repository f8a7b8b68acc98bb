"""Dynamic loss scaling, which keeps small gradients from becoming zero in float16.

The backward pass begins with the scale in place of 1, and its result is divided by the scale in float32. A
step whose gradient overflows is skipped, and halves the scale. A step whose loss itself is not finite is
skipped too, but leaves the scale alone, which cannot have caused that.

Micikevicius et al., Mixed Precision Training, ICLR 2018. arXiv:1710.03740
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdist import worker
from jaxdist.algorithms.asynchronous.delayed import DelayedShared
from jaxdist.algorithms.asynchronous.stale_workers import ServedShared
from jaxdist.algorithms.base import Algorithm, State
from jaxdist.algorithms.features import skips
from jaxdist.algorithms.features.loss_scale import LossScale, get_loss_scale, with_loss_scale
from jaxdist.algorithms.features.shared_model import shares_model
from jaxdist.algorithms.features.timed import Elapsed
from jaxdist.algorithms.local_updates import privacy
from jaxdist.algorithms.optax_tools.local_skips import skip_local_updates
from jaxdist.errors import Refused
from jaxdist.execution.gradient_report import norm
from jaxdist.execution.loss.mixed_precision import LARGEST_SCALE
from jaxdist.execution.sharding.placement import put_global
from jaxdist.simulation.clock import Times
from jaxdist.type_aliases import PyTree

# The scale doubles after so many steps without an overflow.
GROWTH_STEPS = 2000
# After so many steps in a row whose loss is not finite, a further one is reported as a divergence.
MOST_BAD_BATCHES = 30
# The fixes for overflows that a smaller scale does not end.
OVERFLOW_FIXES = (
    "float16 ends at 65,504, so standardize large inputs and targets, or keep them and the weights before a "
    "normalization in float32, in a new run with jd.MixedPrecision(jnp.float16, keep_batch=NAME, keep=PATH)"
)


class Overflow(NamedTuple):
    """Whether a step is skipped.

    Attributes:
      has_occurred: bool, shape ().
      is_in_loss: whether the loss itself is not finite, which the scale cannot have caused.
      is_shared: whether all workers decide together, because they share a model.
      scale: the factor of this step's loss.
      is_divergence: whether too many bad batches came before this one, which is skipped all the same.
    """

    has_occurred: jax.Array
    is_in_loss: jax.Array
    is_shared: bool
    scale: jax.Array
    is_divergence: jax.Array


def refuse_privacy(state: State, *, has_dp_sgd: bool) -> None:
    """Rejects a private step that needs a scale. Its state has none, and still opens."""
    if has_dp_sgd or privacy.bounds(state.shared, state.local):
        raise Refused(
            "the loss computes in float16, where small gradients become zero without a loss scale, and a "
            "private training can have none, because it would depend on the data; compute in float32, or "
            "write compute_dtype=jnp.bfloat16 and give the model that dtype"
        )


def add_scale(state: State, initial: float | None) -> State:
    """Gives an initial state its loss scale, if it needs one."""
    # Through a scale, the data of a private client would affect the clients after it on the same worker.
    if initial is None or privacy.bounds(state.shared, state.local):
        return state
    zero = jnp.int32(0)
    return with_loss_scale(state, LossScale(zero, zero, zero))


def fit_scale(state: State, initial: float | None, sharding: Any, workers: int) -> State:
    """`add_scale` outside a step. A scale that is not needed, or is that of other workers, is dropped."""
    scale = get_loss_scale(state)
    if scale is not None and initial is not None and len(scale.exponent) == workers:
        return state
    if initial is None or privacy.bounds(state.shared, state.local):
        return state if scale is None else with_loss_scale(state, None)
    is_abstract = isinstance(state.step, jax.ShapeDtypeStruct)

    def make_zeros() -> Any:
        if is_abstract:
            return jax.ShapeDtypeStruct((workers,), jnp.int32, sharding=sharding)
        return put_global(np.zeros(workers, np.int32), sharding)

    return with_loss_scale(state, LossScale(make_zeros(), make_zeros(), make_zeros()))


def read_scale(state: State, initial: float | None) -> jax.Array | None:
    """The factor of this worker's next loss, float32; None without loss scaling."""
    scale = get_loss_scale(state)
    if scale is None or initial is None:
        return None
    return jnp.ldexp(jnp.float32(initial), scale.exponent)


def detect_overflow(
    algorithm: Algorithm, state: State, loss: jax.Array, grads: PyTree, scale: jax.Array
) -> Overflow:
    """Decides whether to skip a step. Where skipping has not helped, such a gradient is a divergence."""
    # A sum of squares is cheaper than a test of every element.
    has_bad_gradient = ~jnp.isfinite(norm(grads))
    _, bad_batches = _read_counts(state)
    can_shrink = has_bad_gradient & (scale > 1)
    flags = jnp.stack([can_shrink, has_bad_gradient, ~jnp.isfinite(loss)])
    # The workers of a server have copies of their own, but no optimizer whose step they could skip.
    is_shared = shares_model(algorithm, state) or bool(skips.find_nodes(state, ServedShared))
    if is_shared:
        flags = worker.sum(flags.astype(jnp.int32)) > 0
    can_shrink, has_bad_gradient, is_in_loss = flags
    is_bad_batch = has_bad_gradient & is_in_loss
    is_divergence = is_bad_batch & (bad_batches >= MOST_BAD_BATCHES)
    return Overflow(can_shrink | is_bad_batch, is_in_loss, is_shared, scale, is_divergence)


def _read_counts(state: State) -> tuple[jax.Array, jax.Array]:
    """The steps towards the next growth of the scale, and the bad batches in a row; see `LossScale`."""
    scale = get_loss_scale(state)
    assert scale is not None
    return scale.finite_steps % GROWTH_STEPS, scale.finite_steps // GROWTH_STEPS


def zero_gradient(overflow: Overflow, grads: PyTree) -> PyTree:
    """Keeps a gradient that has overflowed out of all messages and sums."""
    return jax.tree.map(lambda g: jnp.where(overflow.has_occurred, jnp.zeros_like(g), g), grads)


def skip_if_overflowed(overflow: Overflow, update: Callable[[], State], old: State) -> State:
    """Runs the update of an algorithm, and leaves out what it has done with an overflowed gradient.

    A worker with a model of its own skips the step of its optimizer, and still takes part in exchanges.
    """
    if not overflow.is_shared:
        with skip_local_updates(overflow.has_occurred):
            return update()

    def follows_step(node: Any) -> bool:
        return isinstance(node, Elapsed | Times | DelayedShared)

    def select(old: Any, new: Any) -> Any:
        # Frozen arrays are not copied, and simulated time passes.
        if new is old or isinstance(new, Elapsed | Times):
            return new
        if isinstance(old, DelayedShared):  # The step number selects the slot of the newest model.
            old = old._replace(history=jax.tree.map(lambda x: jnp.roll(x, 1, axis=0), old.history))
        return optax.tree.where(overflow.has_occurred, old, new)

    new = update()
    return jax.tree.map(select, old._replace(step=new.step), new, is_leaf=follows_step)


def adjust_scale(state: State, overflow: Overflow, active: jax.Array | None) -> State:
    """Halves the scale after an overflow, and doubles it after `GROWTH_STEPS` steps without one."""
    scale = get_loss_scale(state)
    assert scale is not None
    finite_steps, bad_batches = _read_counts(state)
    takes_part = True if overflow.is_shared or active is None else active
    is_good = takes_part & ~overflow.is_in_loss
    shrinks = is_good & overflow.has_occurred

    finite_steps = jnp.where(shrinks, 0, finite_steps + is_good.astype(jnp.int32))
    is_skipped = overflow.has_occurred.astype(jnp.int32)
    bad_batches = jnp.where(is_good, 0, jnp.minimum(bad_batches + is_skipped, MOST_BAD_BATCHES))

    grows = (finite_steps == GROWTH_STEPS) & (overflow.scale < LARGEST_SCALE)
    exponent = scale.exponent - shrinks.astype(jnp.int32) + grows.astype(jnp.int32)
    counts = finite_steps % GROWTH_STEPS + GROWTH_STEPS * bad_batches
    scale = LossScale(exponent, counts, scale.overflows + is_skipped)
    return with_loss_scale(state, scale)


def report_scale(new: State, scale: jax.Array, *, average: bool) -> dict[str, jax.Array]:
    """The scale that a step has used, and the skipped steps so far; `average` takes their means."""
    counts = get_loss_scale(new)
    assert counts is not None
    metrics = {"loss_scale": scale, "overflows": counts.overflows.astype(jnp.float32)}
    return worker.mean(metrics) if average else metrics
