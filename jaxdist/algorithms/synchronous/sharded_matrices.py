"""`sharded_all_reduce(unit="leaf")`: every worker updates some whole matrices."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

from jaxdist import worker
from jaxdist.algorithms.base import MeanUpdate, Resize, State
from jaxdist.algorithms.optax_tools import leafwise, sharded_totals, skipped_steps
from jaxdist.algorithms.synchronous.matrix_plan import Plan, plan_of
from jaxdist.communication.reduction import shards
from jaxdist.communication.reduction.leaf_assignment import Assignment, Buffers
from jaxdist.type_aliases import Params, PyTree
from jaxdist.worker import layout
from jaxdist.worker.precision import widened
from jaxdist.worker.sequential_vmap import isolated
from jaxdist.worker.shapes import cached_eval_shape, size_bytes


class MatricesShared(NamedTuple):
    """The state that all workers share.

    Attributes:
      params: like the parameters.
      inner: the optimizer state that belongs to no leaf, such as counts; None in place of all other state.
    """

    params: Params
    inner: PyTree

    rejects_privacy = True


class MatricesLocal(NamedTuple):
    """The state of one worker.

    Attributes:
      even: for each leaf that is split evenly, the state of the optimizer for this worker's piece.
      dealt: the optimizer state of all other pieces that are assigned to it, in flat buffers.
      params: these pieces, which it would otherwise have to select from all parameters at every step.
    """

    even: list[list[jax.Array]]
    dealt: Buffers
    params: Buffers


def by_matrices(inner: optax.GradientTransformation, dtype: Any) -> dict[str, Any]:
    """The fields of `Algorithm` for `unit="leaf"`; gradients are summed in `dtype`."""

    def init(params: Params) -> State:
        plan, leaves = plan_of(inner, params, worker.count()), jax.tree.leaves(params)
        parts = leafwise.split_by_leaf(inner, plan.pieces)
        mine = plan.params.mine(plan.stacks([[x] for x in leaves]))
        even = [parts.leaves[i].init({i: x}) for i, x in _shares(plan, leaves).items()]

        def of_assignment(assignment: Assignment, mine: Buffers) -> Buffers:
            stacks = zip(plan.kinds, plan.params.unpacked(mine, assignment), strict=True)
            return plan.state.packed(
                [
                    jax.vmap(lambda x, i=i: parts.leaves[i].init({i: x}))(x)
                    for (i, *_), (x,) in stacks
                ],
                assignment,
            )

        local = MatricesLocal(even, _switch_assignment(plan, of_assignment, mine), mine)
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
        wide = [x.update(dtype=dtype or x.dtype) for x in cached_eval_shape(widened, even)]
        of_even = workers * size_bytes(wide) + size_bytes(even)
        return of_even + plan.params.bytes(dtype) + plan.total_bytes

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
    """Updates this worker's pieces along their mean gradient, and all-gathers the new parameters."""
    leaves, structure = jax.tree.flatten(state.shared.params)
    plan, n = plan_of(inner, state.shared.params, worker.count()), len(leaves)
    parts, kept = leafwise.split_by_leaf(inner, plan.pieces), jax.tree.leaves(state.shared.inner)
    common = {2 * n + 1 + k: x for k, x in zip(parts.common.state, kept, strict=True)}
    cuts = [parts.scalars, *(cut for part in (*parts.leaves, parts.common) for cut in part.cuts())]
    if any(2 * n in cut.reads for cut in cuts):
        common[2 * n] = worker.mean(value).astype(float)
    each = [*zip(_shares(plan, leaves).items(), mean[0], state.local.even, strict=True)]
    buffers = state.local.params, mean[1], state.local.dealt

    def of_stage(indices: list[int], known: list[jax.Array]) -> list[jax.Array]:
        given = parts.with_totals(common, known)
        mine = _partial_totals(plan, parts, indices, leaves, given, each, buffers)
        return [mine[k] for k in indices]

    common = parts.with_totals(common, sharded_totals.all_reduce_totals(parts.totals, of_stage))

    def moved(i: int, common: dict[int, Any], x: jax.Array, g: jax.Array, old: list[Any]) -> Any:
        u, *new = parts.leaves[i].update(_arguments(parts, i, common, x, g, old))
        return [optax.apply_updates(x, u)], new

    def of_assignment(
        assignment: Assignment, common: Any, x: Buffers, g: Buffers, old: Buffers
    ) -> Any:
        made = [
            jax.vmap(partial(moved, plan.kinds[k][0], common))(*stacks)
            for k, stacks in _stacks(plan, assignment, x, g, old).items()
        ]
        params = plan.params.packed([x for x, _ in made], assignment)
        return params, plan.state.packed([new for _, new in made], assignment)

    even = [isolated(partial(moved, i))(common, x, g, old) for (i, x), g, old in each]
    kept = [
        [shards.with_finite_padding(a, b, len(leaves[i])) for a, b in zip(new, old, strict=True)]
        for ((i, _), _, old), (_, new) in zip(each, even, strict=True)
    ]
    mine, dealt = _switch_assignment(plan, of_assignment, common, *buffers)
    like = [jax.eval_shape(partial(plan.padded, i), leaves[i]) for i in plan.even]
    gathered = shards.gathered([x for (x,), _ in even], like, leading=True)
    new = plan.whole(plan.params.gathered(mine), leaves)
    new |= {i: [x[: len(leaves[i])]] for i, x in zip(plan.even, gathered, strict=True)}
    params = structure.unflatten(new[i][0] for i in range(n))
    shared = MatricesShared(params, _common(parts, parts.common.update(common)))
    return State(state.step + 1, shared, MatricesLocal(kept, dealt, mine))


def was_skipped(
    inner: optax.GradientTransformation, params: Params, old: MatricesLocal, new: MatricesLocal
) -> jax.Array | None:
    """Whether a step was skipped, if only the worker that updates a leaf knows; else None.

    That is so for an optimizer that guards a single leaf. It costs an all-reduce of one number.
    """
    plan = plan_of(inner, params, worker.count())
    parts = leafwise.split_by_leaf(inner, plan.pieces)
    structure = jax.tree.structure(parts.state)

    def of_leaf(i: int, *states: list[Any]) -> Any:
        given = (dict(zip(parts.leaves[i].state, x, strict=True)) for x in states)
        return skipped_steps.was_skipped(
            *(structure.unflatten(map(x.get, range(structure.num_leaves))) for x in given)
        )

    guarded = {
        k: i
        for k, (i, *_) in enumerate(plan.kinds)
        if jax.eval_shape(partial(of_leaf, i), *[plan.state.like[k]] * 2) is not None
    }
    if not guarded:
        return None

    def of_assignment(assignment: Assignment, *buffers: Buffers) -> jax.Array:
        before, after = (plan.state.unpacked(x, assignment) for x in buffers)
        flags = [of_leaf(i, before[k], after[k]) for k, i in guarded.items()]
        return jnp.stack(flags).sum(dtype=jnp.int32)

    return worker.sum(_switch_assignment(plan, of_assignment, old.dealt, new.dealt)) > 0


def _arguments(
    parts: leafwise.Parts, i: int, common: dict[int, Any], x: Any, g: Any, old: list[Any]
) -> dict[int, Any]:
    """The arguments of the jaxprs of leaf i, keyed by their index."""
    n = len(parts.leaves)
    mine = {2 * n + 1 + k: y for k, y in zip(parts.leaves[i].state, old, strict=True)}
    return {**common, **mine, i: x, n + i: g}


def _stacks(
    plan: Plan, assignment: Assignment, x: Buffers, g: Buffers, old: Buffers
) -> dict[int, Any]:
    """The stacked parameters, gradients and state of each kind that is assigned to this worker."""
    given = plan.params.unpacked(x, assignment), plan.params.unpacked(g, assignment)
    stacks = zip(*given, plan.state.unpacked(old, assignment), strict=True)
    return {k: (x, g, old) for k, ((x,), (g,), old) in enumerate(stacks) if len(x)}


def _partial_totals(
    plan: Plan,
    parts: leafwise.Parts,
    indices: list[int],
    leaves: list[jax.Array],
    common: dict[int, Any],
    even: list[Any],
    buffers: tuple[Buffers, ...],
) -> dict[int, jax.Array]:
    """This worker's partial results of the totals with these indices, over all of its pieces."""
    wanted = [sorted({*part.operands}.intersection(indices)) for part in parts.leaves]

    def of_piece(i: int, where: Any, common: Any, *piece: Any) -> list[jax.Array]:
        given, operands = _arguments(parts, i, common, *piece), parts.leaves[i].operands
        return [parts.totals[k].of(operands[k](given)[0], where) for k in wanted[i]]

    def of_assignment(
        assignment: Assignment, common: Any, *buffers: Buffers
    ) -> list[list[jax.Array]]:
        stacks, results = _stacks(plan, assignment, *buffers), []
        for k, ((i, *_), places) in enumerate(
            zip(plan.kinds, plan.params.assignments.max(0), strict=True)
        ):
            if k in stacks and wanted[i]:
                made = jax.vmap(partial(of_piece, i, None, common))(*stacks[k])
            else:
                made = [parts.totals[t].of(jnp.zeros(0))[None][:0] for t in wanted[i]]
            results.append([jnp.pad(x, (0, int(places) - len(x))) for x in made])
        return results

    mine = {}
    for (i, x), g, old in even:
        real = shards.unpadded(len(x), len(leaves[i]))
        mine |= zip(wanted[i], isolated(partial(of_piece, i))(real, common, x, g, old), strict=True)
    for kind, results in zip(
        plan.kinds, _switch_assignment(plan, of_assignment, common, *buffers), strict=True
    ):
        for i in kind:
            for k, x in zip(wanted[i], results, strict=True):
                holds = jnp.asarray(plan.holds(i, leaves))[worker.index()]
                mine[k] = isolated(parts.totals[k].of)(x, holds)
    return mine


def _shares(plan: Plan, leaves: list[jax.Array]) -> dict[int, jax.Array]:
    """This worker's pieces of the leaves that are split evenly."""
    return {
        i: shards.rows(plan.padded(i, leaves[i]), worker.count(), leading=True)[worker.index()]
        for i in plan.even
    }


def _switch_assignment(plan: Plan, function: Callable[..., PyTree], *args: PyTree) -> PyTree:
    """Calls `function(assignment, *args)` with this worker's assignment, in about one branch per kind."""
    if layout.is_split(sum(int(x.sum()) for x in plan.params.sizes().values())):
        return isolated(function)(worker.index(), *args)
    assignments, which = np.unique(plan.params.assignments, axis=0, return_inverse=True)
    branches = [
        lambda *args, assignment=assignment: _replicate(function(assignment, *_replicate(args)))
        for assignment in assignments.tolist()
    ]
    index = jnp.asarray(which.ravel(), jnp.int32)[worker.index()]
    return _replicate(
        isolated(lambda i, *args: lax.switch(i, branches, *args))(index, *_replicate(args))
    )


def _replicate(tree: PyTree) -> PyTree:
    """Replicates arrays over the devices of a worker, because collectives inside a branch would deadlock."""
    return (
        lax.with_sharding_constraint(tree, jax.sharding.PartitionSpec()) if layout.axes() else tree
    )


def _common(parts: leafwise.Parts, arrays: list[jax.Array]) -> PyTree:
    """An optimizer state with only these arrays, which belong to no leaf, and None elsewhere."""
    given, structure = (
        dict(zip(parts.common.state, arrays, strict=True)),
        jax.tree.structure(parts.state),
    )
    return structure.unflatten(map(given.get, range(structure.num_leaves)))


def _resized(inner: optax.GradientTransformation, state: State, fresh: State) -> State:
    """Converts the state for another number of workers; see `Resize.rule`."""
    return with_whole_state(inner, whole_state(inner, state), state, fresh)


def _plan_for(inner: optax.GradientTransformation, params: Params, local: MatricesLocal) -> Plan:
    """The plan for the number of workers in `local`; if `local` is empty, any number works."""
    return plan_of(inner, params, len(next(iter(jax.tree.leaves(local)), [0])))


def whole_state(inner: optax.GradientTransformation, state: State) -> PyTree:
    """Assembles the unsharded optimizer state from the state of all workers."""
    params, local = state.shared.params, state.local
    leaves, plan = jax.tree.leaves(params), _plan_for(inner, params, local)
    parts = leafwise.split_by_leaf(inner, plan.pieces)

    def assembled(even: list[list[jax.Array]], dealt: Buffers) -> dict[int, list[jax.Array]]:
        whole = plan.whole(plan.state.stacks(dealt), leaves)
        for i, kept in zip(plan.even, even, strict=True):
            padded = [
                shards.from_rows(x, (len(x) * x.shape[1], *x.shape[2:]), leading=True) for x in kept
            ]
            whole[i] = [x[: len(leaves[i])] for x in padded]
        return whole

    whole = layout.in_each_worker(assembled, local.even, local.dealt)
    arrays = dict(zip(parts.common.state, jax.tree.leaves(state.shared.inner), strict=True))
    for i, fields in whole.items():
        arrays |= zip(parts.leaves[i].state, fields, strict=True)
    return jax.tree.structure(parts.state).unflatten(arrays[k] for k in range(len(arrays)))


def with_whole_state(
    inner: optax.GradientTransformation, whole: PyTree, state: State, fresh: State
) -> State:
    """Shards the optimizer state `whole` over the workers of `fresh`, and takes the rest from `state`."""
    params, arrays = state.shared.params, jax.tree.leaves(whole)
    plan = _plan_for(inner, params, fresh.local)
    parts = leafwise.split_by_leaf(inner, plan.pieces)
    fields = [[arrays[k] for k in part.state] for part in parts.leaves]

    def assigned(_: MatricesLocal, fields: list[list[jax.Array]]) -> tuple[PyTree, Buffers]:
        padded = [[plan.padded(i, x) for x in fields[i]] for i in plan.even]
        even = shards.rows(padded, len(plan.params.assignments), leading=True)
        return even, plan.state.table(plan.stacks(fields))

    # The first argument only tells the mesh of the new workers.
    even, dealt = layout.in_each_worker(assigned, fresh.local, fields)
    local = fresh.local._replace(even=even, dealt=dealt)
    common = _common(parts, [arrays[k] for k in parts.common.state])
    return State(state.step, MatricesShared(params, common), local)
