"""Applies the masks of `jd.pruning` to a model that averaging or an outer optimizer has made dense again."""

from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp
from jax.tree_util import GetAttrKey

from jaxdist import worker
from jaxdist.algorithms.base import State
from jaxdist.algorithms.local_updates import privacy
from jaxdist.algorithms.optax_tools.pruning import PrunedState
from jaxdist.algorithms.optax_tools.pruning_masks import Groups, largest, largest_of_groups
from jaxdist.type_aliases import Params, PyTree

Masks = dict[Any, jax.Array]  # by the key path of a parameter


def of_worker(params: Params, optimizer_state: PyTree) -> Params:
    """One worker's parameters with the zeros that its own optimizer has chosen."""
    for masks, _ in _fitting(params, optimizer_state):
        params = _masked(params, masks)
    return params


def of_all(params: Params, state: State) -> Params:
    """The readout with the zeros that the optimizers in the state of an algorithm have chosen."""
    is_private = bool(privacy.bounds(state.shared, state.local))
    return voted(of_worker(params, state.shared), state.local, is_private=is_private)


def voted(
    params: Params, optimizer_state: PyTree, *, is_pool: bool = False, is_private: bool = False
) -> Params:
    """Prunes shared parameters to the weights that most workers keep, at the sparsity of the sparsest mask.

    Equal votes are decided by magnitude.

    Args:
      params: the same for all workers.
      optimizer_state: this worker's state, which holds its masks.
      is_pool: whether it has a leading axis of clients.
      is_private: whether to go by magnitude alone, because a mask depends on a client's data.
    """
    weights = dict(jax.tree.leaves_with_path(params))
    for masks, groups in _fitting(params, optimizer_state, leading=int(is_pool)):
        each = [
            x.astype(jnp.int32) if is_pool else x[None].astype(jnp.int32) for x in masks.values()
        ]
        # For groups it only matters whether all weights are kept, and their number may exceed int32.
        sizes = jnp.stack([(x if groups else x.sum(range(1, x.ndim))).min() for x in each])
        with worker.forbid_messages(""):  # the sparsity follows a schedule, not the data
            sizes = worker.all_gather(sizes)
        sizes = jnp.where(worker.present()[:, None], sizes, sizes.max()).min(0)
        votes = [jnp.int32(0)] * len(each) if is_private else worker.sum([x.sum(0) for x in each])
        chosen = zip(masks, votes, sizes, strict=True)
        params = _masked(params, {at: _kept(weights[at], x, n, groups) for at, x, n in chosen})
    return params


def _kept(x: jax.Array, votes: jax.Array, size: jax.Array, groups: Groups | None) -> jax.Array:
    magnitude = jnp.abs(x).astype(jnp.float32)
    scores = votes.astype(jnp.float32) + magnitude / (2 * jnp.maximum(magnitude.max(), 1e-30))
    if groups is None:
        return largest(scores, size)
    return largest_of_groups(scores, groups) | (size > 0)


def has_other_masks(params: Params, state: State) -> bool:
    """Whether a state has masks that are not shaped like the parameters, such as shards of them."""
    return any(masks is None for masks, _ in _masks(params, state))


def with_zeros_of(params: Params, sparse: Params) -> Params:
    """Sets the matrices of `params` to zero wherever those of `sparse` are zero."""
    return jax.tree.map(lambda x, y: jnp.where(y == 0, 0, x) if x.ndim > 1 else x, params, sparse)


def _masked(params: Params, masks: Masks) -> Params:
    return jax.tree.map_with_path(
        lambda at, x: jnp.where(masks[at], x, 0) if at in masks else x, params
    )


def _fitting(params: Params, tree: PyTree, leading: int = 0) -> list[tuple[Masks, Groups | None]]:
    return [(masks, groups) for masks, groups in _masks(params, tree, leading) if masks]


def _masks(
    params: Params, tree: PyTree, leading: int = 0
) -> Iterator[tuple[Masks | None, Groups | None]]:
    """The masks of the matrices in each pruning optimizer of a state; None if they do not fit."""
    nodes = jax.tree.leaves_with_path(tree, lambda x: isinstance(x, PrunedState))
    for path, node in nodes:
        if not isinstance(node, PrunedState):
            continue
        shapes = {at: x.shape for at, x in jax.tree.leaves_with_path(params)}
        kept = jax.tree.leaves_with_path(node.kept, lambda x: x is None)
        # The parameters have None too, for the static leaves of a module and for arrays of other roles.
        places = {at[:n] for at in shapes for n in range(len(at) + 1)}
        masks: dict[Any, Any] = {at: x for at, x in kept if x is not None or at in places}
        fits = all(x is not None and shapes.get(at) == x.shape[leading:] for at, x in masks.items())
        # An outer optimizer may see only some of the parameters, under other paths.
        if fits and GetAttrKey("outer") not in path:
            yield {at: x for at, x in masks.items() if x.ndim > leading + 1 and x.size}, node.groups
        else:
            yield None, node.groups
        yield from _masks(params, node.inner, leading)
