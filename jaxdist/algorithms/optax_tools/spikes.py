"""An optax transformation that skips the steps at which the loss or the gradient spikes."""

import math
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jaxdist.algorithms.base import check_optimizer
from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree
from jaxdist.utils.arguments import is_count


class SkipSpikesState(NamedTuple):
    """The state of `skip_spikes`.

    Attributes:
      inner: the state of the wrapped optimizer.
      history: the loss and the gradient norm of the last steps, float32 [2, window], the newest first.
      recorded: how many columns of `history` are filled.
      skipped: the number of skipped steps.
    """

    inner: PyTree
    history: jax.Array
    recorded: jax.Array
    skipped: jax.Array


def skip_spikes(
    inner: optax.GradientTransformation, *, window: int = 128, deviations: float = 6.0
) -> optax.GradientTransformationExtraArgs:
    """Skips a step whose loss or gradient norm is far above those of the last steps.

    A step is skipped if either number exceeds its mean over the last `window` steps by more than `deviations`
    standard deviations. The parameters and the state of `inner` then stay as they are, so a schedule in
    `inner` pauses too. Nothing is skipped until half of the window is filled. Skipped steps enter the window
    like all others, so that a lasting change of the data is accepted after a few steps.

    Workers that share an optimizer state, as in `jd.all_reduce` and `jd.sharded_all_reduce`, decide alike, by
    their mean loss and mean gradient. With `jd.diloco` or `jd.gossip`, each worker decides for itself. The
    metric `skipped_steps` is the number of steps skipped so far, averaged over the workers. Where no loss is
    passed as `value=`, as for an outer optimizer, only the gradient norm counts.

    Wrap the whole optimizer, because gradient clipping before this transformation would hide the spikes. It
    does not handle NaN: for that, wrap the result in `optax.apply_if_finite`.

    Args:
      inner: an optax optimizer.
      window: the number of steps over which the mean and the standard deviation are taken.
      deviations: the threshold, in standard deviations.

    Returns:
      An optax optimizer.

    Raises:
      Refused: the window has fewer than 4 steps, or the threshold is not positive.

    Example:
      >>> optimizer = skip_spikes(optax.sgd(1.0), window=4)
      >>> state = optimizer.init(jnp.zeros(()))
      >>> for gradient in (1.0, 2.0, 50.0):
      ...     update, state = optimizer.update(jnp.float32(gradient), state)
      ...     print(abs(update), state.skipped)
      1.0 0
      2.0 0
      0.0 1
    """
    check_optimizer("inner", inner)
    if not is_count(window, least=4):
        raise Refused(
            f"window={window!r} of skip_spikes: expected at least 4 steps; write window=128"
        )
    if not isinstance(deviations, int | float) or not 0 < deviations < math.inf:
        raise Refused(
            f"deviations={deviations!r} of skip_spikes: expected a positive number; write deviations=6.0"
        )
    extended = optax.with_extra_args_support(inner)

    def init(params: PyTree) -> SkipSpikesState:
        history = jnp.zeros((2, window), jnp.float32)
        return SkipSpikesState(inner.init(params), history, jnp.int32(0), jnp.int32(0))

    def update(
        updates: PyTree, state: Any, params: PyTree = None, **extra_args: Any
    ) -> tuple[PyTree, Any]:
        squares = (jnp.sum(jnp.square(x.astype(jnp.float32))) for x in jax.tree.leaves(updates))
        loss = jnp.asarray(extra_args.get("value", 0.0), jnp.float32)
        gradient_norm = jnp.sqrt(sum(squares, start=jnp.float32(0)))
        observed = jnp.stack([loss, gradient_norm])
        has_history = state.recorded >= window // 2
        is_spike = has_history & (observed > _threshold(state, deviations)).any()

        updates, inner_state = extended.update(updates, state.inner, params, **extra_args)
        updates = jax.tree.map(lambda x: jnp.where(is_spike, jnp.zeros_like(x), x), updates)

        is_finite = jnp.isfinite(observed).all()
        history = jnp.concatenate([observed[:, None], state.history[:, :-1]], axis=1)
        return updates, SkipSpikesState(
            inner=jax.tree.map(partial(jnp.where, is_spike), state.inner, inner_state),
            history=jnp.where(is_finite, history, state.history),
            recorded=jnp.minimum(state.recorded + is_finite.astype(jnp.int32), window),
            skipped=state.skipped + is_spike.astype(jnp.int32),
        )

    return optax.GradientTransformationExtraArgs(init, update)


def _threshold(state: SkipSpikesState, deviations: float) -> jax.Array:
    """The largest loss and gradient norm that do not count as a spike."""
    filled = (jnp.arange(state.history.shape[1], dtype=jnp.int32) < state.recorded)[None]
    count = jnp.maximum(state.recorded, 1).astype(jnp.float32)
    mean = state.history.sum(1) / count
    variance = jnp.where(filled, jnp.square(state.history - mean[:, None]), 0).sum(1) / count
    # The lower bound keeps rounding errors in a constant series from counting as spikes.
    return mean + deviations * jnp.maximum(jnp.sqrt(variance), 1e-6 * jnp.abs(mean))


def find_skip_counts(state: PyTree) -> list[jax.Array]:
    """The number of skipped steps of each `skip_spikes` in a state."""
    nodes = jax.tree.leaves(state, is_leaf=lambda x: isinstance(x, SkipSpikesState))
    return jax.tree.leaves([x.skipped for x in nodes if isinstance(x, SkipSpikesState)])
