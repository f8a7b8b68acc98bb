"""Pruning while training: weights of small magnitude become zero, the same ones for all workers.

Han et al., Learning both Weights and Connections for Efficient Neural Networks, NeurIPS 2015.
arXiv:1506.02626
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jaxdist.algorithms.base import check_optimizer
from jaxdist.algorithms.optax_tools import pruning_masks
from jaxdist.errors import Refused
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils.arguments import check_period, is_count
from jaxdist.worker.layout import MAX_LENGTH

__all__ = ["PrunedState", "magnitude", "structured"]


@jax.tree_util.register_static
@dataclass(frozen=True)
class Interval:
    """A number of steps. It is part of a state, but holds no arrays."""

    steps: int


class PrunedState(NamedTuple):
    """The state of an optimizer that prunes.

    Attributes:
      step: the number of steps so far, int32.
      kept: bool, shaped like the parameters: which weights are not pruned.
      inner: the state of the optimizer.
      groups: the pattern of `structured`. None means any weights may be pruned.
      interval: the steps between two choices, for the checks of `jd.Joint`.
    """

    step: jax.Array
    kept: PyTree
    inner: PyTree
    groups: pruning_masks.Groups | None = None
    interval: Interval | None = None


def magnitude(
    inner: optax.GradientTransformation,
    sparsity: float | Callable[[jax.Array], Any],
    *,
    every: int = 100,
) -> optax.GradientTransformation:
    """Prunes the smallest weights of each matrix, more of them as training continues.

    At every `every`-th step, from the first on, the fraction `sparsity` of each leaf with two or more
    dimensions is chosen: the entries of smallest magnitude. They become zero, and `inner` sees no gradient
    for them. Biases and scales are not pruned.

    All workers prune the same weights if they choose them from the same parameters. This holds for
    `jd.all_reduce`, which has one copy, and with `jd.local_sgd(period=k)` if `every` is a multiple of k.
    Otherwise, as under `jd.gossip`, they choose different weights. The readout then keeps the weights that
    most workers keep. It always has the requested sparsity, also under an EMA or an outer momentum.

    Args:
      inner: the optimizer that trains the other weights.
      sparsity: the fraction of pruned weights, from 0 to below 1, or a schedule of it. The usual one prunes
        fast at first: `optax.polynomial_schedule(0.0, 0.9, power=3, transition_steps=1000)`.
      every: the number of steps between two choices of the pruned weights.

    Returns:
      An optax optimizer.

    Raises:
      Refused: `inner` is not an optax optimizer, `every` is not positive, or a number is out of range.

    Example:
      >>> optimizer = magnitude(optax.sgd(0.1), 0.5)
      >>> x = jnp.array([[1.0, -3.0], [0.5, 2.0]])
      >>> updates, state = optimizer.update(jnp.zeros((2, 2)), optimizer.init(x), x)
      >>> print(x + updates)
      [[ 0. -3.]
       [ 0.  2.]]

    References:
      Zhu and Gupta, To Prune, or Not to Prune, 2017. arXiv:1710.01878 (the schedule)
    """
    if not callable(sparsity) and not 0 <= sparsity < 1:
        raise Refused(
            f"sparsity={sparsity!r}: expected a fraction from 0 to below 1, or a schedule; write "
            "sparsity=0.9"
        )

    def choose_mask(x: jax.Array, count: jax.Array) -> jax.Array:
        if x.size > MAX_LENGTH:
            raise Refused(
                f"jd.pruning.magnitude takes arrays of up to {MAX_LENGTH:,} entries, and one has the shape "
                f"{x.shape}; stack fewer layers in one array, or write jd.pruning.structured(optimizer)"
            )
        fraction = sparsity(count) if callable(sparsity) else sparsity
        scores = jnp.abs(x)
        remaining = jnp.round((1 - jnp.asarray(fraction)) * x.size)
        return pruning_masks.mask_largest(scores, remaining)

    return _make_pruning_optimizer(inner, choose_mask, every=every)


def structured(
    inner: optax.GradientTransformation, *, keep: int = 2, of: int = 4, every: int = 100
) -> optax.GradientTransformation:
    """Keeps `keep` of each `of` consecutive weights: 2 of 4 is what NVIDIA's sparse matrix units take.

    The groups are along the axis before the last one, which a matrix product sums over. A leaf stays whole if
    it has fewer than two dimensions, or if that axis is not a multiple of `of`. See `magnitude` for
    everything else.

    Args:
      inner: the optimizer that trains the other weights.
      keep: the number of weights of a group that stay: those of largest magnitude.
      of: the size of a group.
      every: the number of steps between two choices of the pruned weights.

    Returns:
      An optax optimizer.

    Raises:
      Refused: `inner` is not an optax optimizer, or the numbers are not `0 < keep < of`.

    Example:
      >>> optimizer = structured(optax.sgd(0.1), keep=1, of=2)
      >>> x = jnp.array([[1.0, -3.0], [0.5, 4.0]])
      >>> updates, state = optimizer.update(jnp.zeros((2, 2)), optimizer.init(x), x)
      >>> print(x + updates)
      [[1. 0.]
       [0. 4.]]

    References:
      Mishra et al., Accelerating Sparse Deep Neural Networks, 2021. arXiv:2104.08378
    """
    if not is_count(keep) or not is_count(of) or not keep < of:
        raise Refused(f"keep={keep!r}, of={of!r}: expected 0 < keep < of; write keep=2, of=4")
    groups = pruning_masks.Groups(int(keep), int(of))

    def choose_mask(x: jax.Array, count: jax.Array) -> jax.Array:
        return pruning_masks.mask_largest_in_groups(jnp.abs(x), groups)

    return _make_pruning_optimizer(inner, choose_mask, every=every, groups=groups)


def _make_pruning_optimizer(
    inner: optax.GradientTransformation,
    choose: Callable[[jax.Array, jax.Array], jax.Array],
    *,
    every: int,
    groups: pruning_masks.Groups | None = None,
) -> optax.GradientTransformation:
    """Trains only the weights in the mask `choose(x, count)`, which is recomputed every `every` steps."""
    check_optimizer("inner", inner)
    every = check_period("every", every)
    extended = optax.with_extra_args_support(inner)

    def init(params: Params) -> Any:
        masks = jax.tree.map(lambda x: jnp.ones_like(x, bool), params)
        return PrunedState(jnp.int32(0), masks, inner.init(params), groups, Interval(every))

    def update(
        updates: PyTree, state: Any, params: Params | None = None, **extra_args: Any
    ) -> tuple[PyTree, Any]:
        def refresh_mask(x: jax.Array, mask: jax.Array) -> jax.Array:
            return choose(x, state.step) if x.ndim > 1 else mask

        def refresh_masks(masks: PyTree) -> PyTree:
            return jax.tree.map(refresh_mask, params, masks)

        is_due = state.step % every == 0
        masks = jax.lax.cond(is_due, refresh_masks, lambda masks: masks, state.kept)

        # A pruned weight gets no gradient, and the update -x, which makes it zero.
        updates = jax.tree.map(lambda g, mask: jnp.where(mask, g, 0), updates, masks)
        u, inner_state = extended.update(updates, state.inner, params, **extra_args)
        u = jax.tree.map(lambda u, x, mask: jnp.where(mask, u, -x), u, params, masks)
        return u, state._replace(step=state.step + 1, kept=masks, inner=inner_state)

    return optax.GradientTransformationExtraArgs(init, update)
