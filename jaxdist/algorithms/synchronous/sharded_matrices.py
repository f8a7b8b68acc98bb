"""`sharded_all_reduce(unit="leaf")`: every worker updates some whole matrices."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

from jaxdist import worker
from jaxdist.algorithms import leafwise
from jaxdist.algorithms.base import MeanUpdate, Params, PyTree, Resize, State
from jaxdist.algorithms.synchronous.matrix_plan import Plan, plan_of
from jaxdist.reduction import shards
from jaxdist.reduction.dealing import Buffers
from jaxdist.worker.isolated import isolated
from jaxdist.worker.precision import widened
from jaxdist.worker.shapes import shapes_of, size_bytes


class MatricesShared(NamedTuple):
    """The state that all workers share.

    Attributes:
      params: like the parameters.
      inner: the state of the rule, such as counts; None for what belongs to a leaf.
    """

    params: Params
    inner: PyTree


class MatricesLocal(NamedTuple):
    """The state of one worker.

    Attributes:
      even: for each leaf that is split evenly, the state of the rule for this worker's piece.
      dealt: the same for all pieces that it was dealt, in flat buffers.
      params: these pieces, which it would else have to pick from a copy of all at every step.
    """

    even: list[list[jax.Array]]
    dealt: Buffers
    params: Buffers


def by_matrices(inner: optax.GradientTransformation, dtype: Any) -> dict[str, Any]:
    """The fields of `Algorithm` that depend on the unit; gradients are summed in `dtype`."""

    def init(params: Params) -> State:
        plan, leaves = plan_of(inner, params, worker.count()), jax.tree.leaves(params)
        parts = leafwise.taken_apart(inner, plan.pieces)
        mine = plan.params.mine(plan.stacks([[x] for x in leaves]))
        even = [parts.leaves[i].init({i: x}) for i, x in _shares(plan, leaves).items()]

        def of_hand(hand: Sequence[int], mine: Buffers) -> Buffers:
            stacks = zip(plan.kinds, plan.params.unpacked(mine, hand), strict=True)
            return plan.state.packed(
                [
                    jax.vmap(lambda x, i=i: parts.leaves[i].init({i: x}))(x)
                    for (i, *_), (x,) in stacks
                ]
            )

        local = MatricesLocal(even, _by_hand(plan, of_hand, mine), mine)
        shared = MatricesShared(params, _common(parts, parts.common.init({})))
        return State(jnp.int32(0), shared, worker.vary(local))

    def scatter(grads: Params) -> PyTree:
        plan, leaves = plan_of(inner, grads, worker.count()), jax.tree.leaves(grads)
        even = shards.scattered_mean(
            [plan.padded(i, leaves[i]) for i in plan.even], dtype, leading=True
        )
        return even, plan.params.scattered_mean(plan.stacks([[x] for x in leaves]), dtype)

    def bytes_per_step(params: Params, step: int) -> int:
        workers = worker.count()
        plan = plan_of(inner, params, workers)
        even = [jax.tree.leaves(plan.pieces)[i] for i in plan.even]
        wide = [x.update(dtype=dtype or x.dtype) for x in shapes_of(widened, even)]
        return workers * size_bytes(wide) + size_bytes(even) + plan.params.bytes(dtype)

    return {
        "init": init,
        "update": MeanUpdate(partial(_step, inner), sharded=True, dtype=dtype, scatter=scatter),
        "bytes_per_step": bytes_per_step,
        "resize": Resize(
            partial(_resized, inner),
            "shared state is kept; matrices are assigned to the new workers",
        ),
        "rooms": (MatricesShared, MatricesLocal),
    }


def _step(
    inner: optax.GradientTransformation, mean: PyTree, state: State, *, value: jax.Array, **_: Any
) -> State:
    """Updates this worker's pieces along their mean gradient, and gathers those of all."""
    leaves, structure = jax.tree.flatten(state.shared.params)
    plan, n = plan_of(inner, state.shared.params, worker.count()), len(leaves)
    parts, kept = leafwise.taken_apart(inner, plan.pieces), jax.tree.leaves(state.shared.inner)
    common = {2 * n + 1 + k: x for k, x in zip(parts.common.state, kept, strict=True)}
    if any(2 * n in part.update.reads for part in (*parts.leaves, parts.common)):
        common[2 * n] = worker.mean(value).astype(float)

    def moved(i: int, common: dict[int, Any], x: jax.Array, g: jax.Array, old: list[Any]) -> Any:
        part = parts.leaves[i]
        mine = {2 * n + 1 + k: y for k, y in zip(part.state, old, strict=True)}
        u, *new = part.update({**common, **mine, i: x, n + i: g})
        return [optax.apply_updates(x, u)], new

    def of_hand(hand: Sequence[int], common: Any, x: Buffers, g: Buffers, old: Buffers) -> Any:
        given = (
            plan.params.unpacked(x, hand),
            plan.params.unpacked(g, hand),
            plan.state.unpacked(old, hand),
        )
        made = [
            jax.vmap(partial(moved, i, common))(x, g, old)
            for (i, *_), count, (x,), (g,), old in zip(plan.kinds, hand, *given, strict=True)
            if count
        ]
        return plan.params.packed([x for x, _ in made]), plan.state.packed([new for _, new in made])

    each = zip(_shares(plan, leaves).items(), mean[0], state.local.even, strict=True)
    even = [isolated(partial(moved, i))(common, x, g, old) for (i, x), g, old in each]
    mine, dealt = _by_hand(plan, of_hand, common, state.local.params, mean[1], state.local.dealt)
    like = [jax.eval_shape(partial(plan.padded, i), leaves[i]) for i in plan.even]
    gathered = shards.gathered([x for (x,), _ in even], like, leading=True)
    new = plan.whole(plan.params.gathered(mine), leaves)
    new |= {i: [x[: len(leaves[i])]] for i, x in zip(plan.even, gathered, strict=True)}
    params = structure.unflatten(new[i][0] for i in range(n))
    shared = MatricesShared(params, _common(parts, parts.common.update(common)))
    return State(state.step + 1, shared, MatricesLocal([kept for _, kept in even], dealt, mine))


def _shares(plan: Plan, leaves: list[jax.Array]) -> dict[int, jax.Array]:
    """This worker's pieces of the leaves that are split evenly."""
    return {i: plan.cut(i, leaves[i])[worker.index()] for i in plan.even}


def _by_hand(plan: Plan, function: Callable[..., PyTree], *args: PyTree) -> PyTree:
    """`function(hand, *args)` for this worker's hand; there are about as many branches as kinds."""
    hands, which = np.unique(plan.params.hands, axis=0, return_inverse=True)
    branches = [
        lambda *args, hand=hand: _unsplit(function(hand, *_unsplit(args)))
        for hand in hands.tolist()
    ]
    index = jnp.asarray(which.ravel(), jnp.int32)[worker.index()]
    return _unsplit(
        isolated(lambda i, *args: lax.switch(i, branches, *args))(index, *_unsplit(args))
    )


def _unsplit(tree: PyTree) -> PyTree:
    """Keeps arrays whole on each device of a worker: messages in a branch would wait for other branches."""
    mesh = jax.sharding.get_abstract_mesh()
    is_spread = any(mesh.shape[axis] > 1 for axis in mesh.auto_axes)
    return lax.with_sharding_constraint(tree, jax.sharding.PartitionSpec()) if is_spread else tree


def _common(parts: leafwise.Parts, arrays: list[jax.Array]) -> PyTree:
    """The state of the rule with these arrays in it that belong to no leaf."""
    given, structure = (
        dict(zip(parts.common.state, arrays, strict=True)),
        jax.tree.structure(parts.state),
    )
    return structure.unflatten(map(given.get, range(structure.num_leaves)))


def _resized(inner: optax.GradientTransformation, state: State, fresh: State) -> State:
    """The state for other workers; see `Resize.rule`."""
    params, local = state.shared.params, fresh.local
    counts = [len(x) for room in (state.local, local) for x in jax.tree.leaves(room)[:1]]
    if len(counts) == 2:  # else the rule has no state for any leaf
        leaves, (old, new) = jax.tree.leaves(params), (plan_of(inner, params, n) for n in counts)
        whole = old.whole(old.state.stacks(state.local.dealt), leaves)
        for i, kept in zip(old.even, state.local.even, strict=True):
            whole[i] = [x.reshape(-1, *x.shape[2:])[: len(leaves[i])] for x in kept]
        even = [[new.cut(i, x) for x in whole[i]] for i in new.even]
        local = local._replace(even=even, dealt=new.state.table(new.stacks(whole)))
    return State(state.step, state.shared, local)
