"""`sharded_all_reduce(unit="leaf")`: every worker updates some whole matrices."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax
from jax.typing import DTypeLike

from jaxdist import worker
from jaxdist.algorithms.base import MeanUpdate, Resize, State
from jaxdist.algorithms.optax_tools import leafwise, sharded_totals, skipped_steps
from jaxdist.algorithms.synchronous.matrix_plan import Plan, make_plan
from jaxdist.communication.reduction import shards
from jaxdist.communication.reduction.leaf_assignment import Assignment, Buffers
from jaxdist.type_aliases import Params, PyTree
from jaxdist.worker import layout
from jaxdist.worker.precision import upcast
from jaxdist.worker.sequential_vmap import isolate
from jaxdist.worker.shapes import cached_eval_shape, size_bytes


class MatricesShared(NamedTuple):
    """The state that all workers share.

    Attributes:
      params: like the parameters.
      inner: the optimizer state that belongs to no leaf, such as counts; None in place of all other state.
    """

    params: Params
    inner: PyTree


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


def shard_by_matrices(
    inner: optax.GradientTransformation, dtype: DTypeLike | None
) -> dict[str, Any]:
    """The fields of `Algorithm` for `unit="leaf"`; gradients are summed in `dtype`."""

    def init(params: Params) -> State:
        plan = make_plan(inner, params, worker.count())
        leaves = jax.tree.leaves(params)
        parts = leafwise.split_by_leaf(inner, plan.pieces)
        own_params = plan.params.take_own_row(plan.stack([[x] for x in leaves]))
        even = [parts.leaves[i].init({i: x}) for i, x in _take_own_pieces(plan, leaves).items()]

        def init_piece(i: int, x: jax.Array) -> list[jax.Array]:
            return parts.leaves[i].init({i: x})

        def of_assignment(assignment: Assignment, own_params: Buffers) -> Buffers:
            stacks = plan.params.unpack(own_params, assignment)
            states = []
            for kind, (x,) in zip(plan.kinds, stacks, strict=True):
                states.append(jax.vmap(partial(init_piece, kind[0]))(x))
            return plan.state.pack(states, assignment)

        own_state = _switch_assignment(plan, of_assignment, own_params)
        local = MatricesLocal(even, own_state, own_params)
        shared = MatricesShared(
            params, _build_partial_state(parts, parts.common, parts.common.init({}))
        )
        return State(jnp.int32(0), shared, worker.vary(local))

    def scatter(grads: Params) -> PyTree:
        plan = make_plan(inner, grads, worker.count())
        leaves = jax.tree.leaves(grads)
        padded = [plan.pad(i, leaves[i]) for i in plan.even]
        even_grads = shards.scattered_mean(padded, dtype, leading=True)
        stacks = plan.stack([[x] for x in leaves])
        return even_grads, plan.params.scattered_mean(stacks, dtype)

    def bytes_per_step(params: Params, step: int) -> int:
        workers = worker.count()
        plan = make_plan(inner, params, workers)
        even = [jax.tree.leaves(plan.pieces)[i] for i in plan.even]
        wide = [x.update(dtype=dtype or x.dtype) for x in cached_eval_shape(upcast, even)]
        even_bytes = workers * size_bytes(wide) + size_bytes(even)
        return even_bytes + plan.params.bytes(dtype) + plan.total_bytes

    return {
        "init": init,
        "update": MeanUpdate(partial(_step, inner), sharded=True, dtype=dtype, scatter=scatter),
        "bytes_per_step": bytes_per_step,
        "resize": Resize(
            partial(_resize, inner),
            "shared state is kept; matrices are assigned to the new workers",
        ),
        "rooms": (MatricesShared, MatricesLocal),
    }


class _EvenPiece(NamedTuple):
    """This worker's piece of a leaf that is split evenly, with its mean gradient and optimizer state."""

    leaf: int
    params: jax.Array
    grads: jax.Array
    state: list[jax.Array]


def _step(
    inner: optax.GradientTransformation, mean: PyTree, state: State, *, value: jax.Array, **_: Any
) -> State:
    """Updates this worker's pieces along their mean gradient, and all-gathers the new parameters."""
    leaves, structure = jax.tree.flatten(state.shared.params)
    plan = make_plan(inner, state.shared.params, worker.count())
    parts = leafwise.split_by_leaf(inner, plan.pieces)
    common = _collect_common_arguments(parts, state.shared.inner, value)

    even_grads, assigned_grads = mean
    even_params = _take_own_pieces(plan, leaves).values()
    even_fields = zip(plan.even, even_params, even_grads, state.local.even, strict=True)
    even = [_EvenPiece(*fields) for fields in even_fields]
    buffers = state.local.params, assigned_grads, state.local.dealt

    def reduce_locally(indices: list[int], total_values: list[jax.Array]) -> list[jax.Array]:
        arguments = parts.with_totals(common, total_values)
        partial_totals = _reduce_own_pieces(plan, parts, indices, leaves, arguments, even, buffers)
        return [partial_totals[k] for k in indices]

    total_values = sharded_totals.all_reduce_totals(parts.totals, reduce_locally)
    common = parts.with_totals(common, total_values)

    even_params, local = _update_own_pieces(plan, parts, leaves, common, even, buffers)
    params = structure.unflatten(_gather_leaves(plan, leaves, even_params, local.params))
    shared = MatricesShared(
        params, _build_partial_state(parts, parts.common, parts.common.update(common))
    )
    return State(state.step + 1, shared, local)


def _collect_common_arguments(
    parts: leafwise.Parts, common_state: PyTree, value: jax.Array
) -> dict[int, jax.Array]:
    """The arguments of the jaxprs that belong to no leaf. The loss is averaged only if one reads it."""
    indices = parts.state_arguments(parts.common)
    arguments = dict(zip(indices, jax.tree.leaves(common_state), strict=True))

    cuts = [parts.scalars]
    for part in (*parts.leaves, parts.common):
        cuts += part.cuts()
    if any(parts.loss_argument in cut.reads for cut in cuts):
        arguments[parts.loss_argument] = worker.mean(value).astype(float)
    return arguments


def _update_own_pieces(
    plan: Plan,
    parts: leafwise.Parts,
    leaves: list[jax.Array],
    common: dict[int, jax.Array],
    even: list[_EvenPiece],
    buffers: tuple[Buffers, ...],
) -> tuple[list[jax.Array], MatricesLocal]:
    """This worker's new pieces of the evenly split leaves, and its new state, which has all other pieces."""

    def moved(
        i: int, common: dict[int, jax.Array], x: jax.Array, g: jax.Array, state: list[jax.Array]
    ) -> tuple[jax.Array, list[jax.Array]]:
        u, *new_state = parts.leaves[i].update(_collect_arguments(parts, i, common, x, g, state))
        new_x: Params = optax.apply_updates(x, u)
        return new_x, new_state

    def of_assignment(
        assignment: Assignment, common: dict[int, jax.Array], *buffers: Buffers
    ) -> tuple[Buffers, Buffers]:
        params = []
        states = []
        for k, stacks in _unpack_stacks(plan, assignment, *buffers).items():
            x, state = jax.vmap(partial(moved, plan.kinds[k][0], common))(*stacks)
            params.append([x])
            states.append(state)
        return plan.params.pack(params, assignment), plan.state.pack(states, assignment)

    results = [isolate(partial(moved, i))(common, x, g, state) for i, x, g, state in even]
    even_params = []
    even_states = []
    for piece, (x, new_state) in zip(even, results, strict=True):
        length = len(leaves[piece.leaf])
        pairs = zip(new_state, piece.state, strict=True)
        even_params.append(x)
        even_states.append([shards.with_finite_padding(new, old, length) for new, old in pairs])

    own_params, own_state = _switch_assignment(plan, of_assignment, common, *buffers)
    return even_params, MatricesLocal(even_states, own_state, own_params)


def _gather_leaves(
    plan: Plan, leaves: list[jax.Array], even_params: list[jax.Array], own_params: Buffers
) -> list[jax.Array]:
    """All-gathers the pieces of all workers into arrays like `leaves`."""
    padded_shapes = [jax.eval_shape(partial(plan.pad, i), leaves[i]) for i in plan.even]
    padded = shards.gather_shards(even_params, padded_shapes, leading=True)
    assigned = plan.unstack(plan.params.gather(own_params), leaves)

    new_leaves = {i: x for i, (x,) in assigned.items()}
    for i, x in zip(plan.even, padded, strict=True):
        new_leaves[i] = x[: len(leaves[i])]
    return [new_leaves[i] for i in range(len(leaves))]


def was_skipped(
    inner: optax.GradientTransformation, params: Params, old: MatricesLocal, new: MatricesLocal
) -> jax.Array | None:
    """Whether a step was skipped, if only the worker that updates a leaf knows; else None.

    That is so for an optimizer that guards a single leaf. It costs an all-reduce of one number.
    """
    plan = make_plan(inner, params, worker.count())
    parts = leafwise.split_by_leaf(inner, plan.pieces)

    def was_leaf_skipped(i: int, before: list[jax.Array], after: list[jax.Array]) -> Any:
        part = parts.leaves[i]
        return skipped_steps.was_skipped(
            _build_partial_state(parts, part, before), _build_partial_state(parts, part, after)
        )

    guarded_kinds = []
    for k, kind in enumerate(plan.kinds):
        shapes = plan.state.like[k]
        if jax.eval_shape(partial(was_leaf_skipped, kind[0]), shapes, shapes) is not None:
            guarded_kinds.append(k)
    if not guarded_kinds:
        return None

    def of_assignment(assignment: Assignment, old: Buffers, new: Buffers) -> jax.Array:
        before = plan.state.unpack(old, assignment)
        after = plan.state.unpack(new, assignment)
        flags = [was_leaf_skipped(plan.kinds[k][0], before[k], after[k]) for k in guarded_kinds]
        return jnp.stack(flags).sum(dtype=jnp.int32)

    return worker.sum(_switch_assignment(plan, of_assignment, old.dealt, new.dealt)) > 0


def _collect_arguments(
    parts: leafwise.Parts,
    i: int,
    common: dict[int, jax.Array],
    x: jax.Array,
    g: jax.Array,
    state: list[jax.Array],
) -> dict[int, Any]:
    """The arguments of the jaxprs of leaf i, keyed by their index."""
    return common | dict(zip(parts.leaf_arguments(i), [x, g, *state], strict=True))


def _unpack_stacks(
    plan: Plan, assignment: Assignment, x: Buffers, g: Buffers, state: Buffers
) -> dict[int, Any]:
    """The stacked parameters, gradients and state of each kind that is assigned to this worker."""
    params = plan.params.unpack(x, assignment)
    grads = plan.params.unpack(g, assignment)
    states = plan.state.unpack(state, assignment)

    stacks = {}
    for k, ((x_k,), (g_k,), state_k) in enumerate(zip(params, grads, states, strict=True)):
        if len(x_k):
            stacks[k] = x_k, g_k, state_k
    return stacks


def _reduce_own_pieces(
    plan: Plan,
    parts: leafwise.Parts,
    indices: list[int],
    leaves: list[jax.Array],
    common: dict[int, Any],
    even: list[_EvenPiece],
    buffers: tuple[Buffers, ...],
) -> dict[int, jax.Array]:
    """This worker's partial results of the totals with these indices, over all of its pieces."""
    totals_by_leaf = [sorted({*part.operands}.intersection(indices)) for part in parts.leaves]

    def of_piece(i: int, where: Any, common: Any, *piece: Any) -> list[jax.Array]:
        arguments = _collect_arguments(parts, i, common, *piece)
        operands = parts.leaves[i].operands
        return [parts.totals[k].of(operands[k](arguments)[0], where) for k in totals_by_leaf[i]]

    def of_assignment(
        assignment: Assignment, common: Any, *buffers: Buffers
    ) -> list[list[jax.Array]]:
        stacks = _unpack_stacks(plan, assignment, *buffers)
        results = []
        stack_sizes = plan.params.assignments.max(0)
        for k, (kind, stack_size) in enumerate(zip(plan.kinds, stack_sizes, strict=True)):
            i = kind[0]
            if k in stacks and totals_by_leaf[i]:
                values = jax.vmap(partial(of_piece, i, None, common))(*stacks[k])
            else:
                # Every branch has to return the same types, so a worker without pieces pads empty vectors.
                values = [parts.totals[t].of(jnp.zeros(0))[None][:0] for t in totals_by_leaf[i]]
            results.append([jnp.pad(x, (0, int(stack_size) - len(x))) for x in values])
        return results

    partial_totals = {}
    for i, x, g, state in even:
        mask = shards.mask_data_rows(len(x), len(leaves[i]))
        values = isolate(partial(of_piece, i))(mask, common, x, g, state)
        partial_totals.update(zip(totals_by_leaf[i], values, strict=True))

    results_by_kind = _switch_assignment(plan, of_assignment, common, *buffers)
    for kind, results in zip(plan.kinds, results_by_kind, strict=True):
        for i in kind:
            for k, x in zip(totals_by_leaf[i], results, strict=True):
                mask = jnp.asarray(plan.locate(i, leaves))[worker.index()]
                partial_totals[k] = isolate(parts.totals[k].of)(x, mask)
    return partial_totals


def _take_own_pieces(plan: Plan, leaves: list[jax.Array]) -> dict[int, jax.Array]:
    """This worker's pieces of the leaves that are split evenly."""
    return {
        i: shards.rows(plan.pad(i, leaves[i]), worker.count(), leading=True)[worker.index()]
        for i in plan.even
    }


def _switch_assignment(plan: Plan, function: Callable[..., PyTree], *args: PyTree) -> PyTree:
    """Calls `function(assignment, *args)` with this worker's assignment, in about one branch per kind."""
    total_size = sum(int(sizes.sum()) for sizes in plan.params.sizes().values())
    if layout.is_split(total_size):
        return isolate(function)(worker.index(), *args)

    def run_branch(assignment: Assignment, *args: PyTree) -> PyTree:
        return _replicate(function(assignment, *_replicate(args)))

    assignments, branch_by_worker = np.unique(plan.params.assignments, axis=0, return_inverse=True)
    branches = [partial(run_branch, assignment) for assignment in assignments.tolist()]
    branch = jnp.asarray(branch_by_worker.ravel(), jnp.int32)[worker.index()]
    switch = isolate(lambda i, *args: lax.switch(i, branches, *args))
    return _replicate(switch(branch, *_replicate(args)))


def _replicate(tree: PyTree) -> PyTree:
    """Replicates arrays over the devices of a worker, because collectives inside a branch would deadlock."""
    if not layout.axes():
        return tree
    return lax.with_sharding_constraint(tree, jax.sharding.PartitionSpec())


def _build_partial_state(
    parts: leafwise.Parts, part: leafwise.Part, arrays: list[jax.Array]
) -> PyTree:
    """An optimizer state with only the arrays of one part, and None elsewhere."""
    arrays_by_index = dict(zip(part.state, arrays, strict=True))
    structure = jax.tree.structure(parts.state)
    return structure.unflatten(arrays_by_index.get(k) for k in range(structure.num_leaves))


def _resize(inner: optax.GradientTransformation, state: State, fresh: State) -> State:
    """Converts the state for another number of workers; see `Resize.rule`."""
    return shard_state(inner, assemble_state(inner, state), state, fresh)


def _infer_plan(inner: optax.GradientTransformation, params: Params, local: MatricesLocal) -> Plan:
    """The plan for the number of workers in `local`; if `local` is empty, any number works."""
    leaves = jax.tree.leaves(local)
    workers = len(leaves[0]) if leaves else 1
    return make_plan(inner, params, workers)


def assemble_state(inner: optax.GradientTransformation, state: State) -> PyTree:
    """Assembles the unsharded optimizer state from the state of all workers."""
    params = state.shared.params
    local = state.local
    leaves = jax.tree.leaves(params)
    plan = _infer_plan(inner, params, local)
    parts = leafwise.split_by_leaf(inner, plan.pieces)

    def assemble(even: list[list[jax.Array]], buffers: Buffers) -> dict[int, list[jax.Array]]:
        whole = plan.unstack(plan.state.stacks(buffers), leaves)
        for i, pieces in zip(plan.even, even, strict=True):
            padded = [
                shards.from_rows(x, (len(x) * x.shape[1], *x.shape[2:]), leading=True)
                for x in pieces
            ]
            whole[i] = [x[: len(leaves[i])] for x in padded]
        return whole

    whole = layout.in_each_worker(assemble, local.even, local.dealt)
    arrays = dict(zip(parts.common.state, jax.tree.leaves(state.shared.inner), strict=True))
    for i, fields in whole.items():
        arrays |= zip(parts.leaves[i].state, fields, strict=True)
    return jax.tree.structure(parts.state).unflatten(arrays[k] for k in range(len(arrays)))


def shard_state(
    inner: optax.GradientTransformation, whole: PyTree, state: State, fresh: State
) -> State:
    """Shards the optimizer state `whole` over the workers of `fresh`, and takes the rest from `state`."""
    params = state.shared.params
    arrays = jax.tree.leaves(whole)
    plan = _infer_plan(inner, params, fresh.local)
    parts = leafwise.split_by_leaf(inner, plan.pieces)
    fields = [[arrays[k] for k in part.state] for part in parts.leaves]

    def assign(_: MatricesLocal, fields: list[list[jax.Array]]) -> tuple[PyTree, Buffers]:
        padded = [[plan.pad(i, x) for x in fields[i]] for i in plan.even]
        even = shards.rows(padded, len(plan.params.assignments), leading=True)
        return even, plan.state.table(plan.stack(fields))

    # The first argument only tells the mesh of the new workers.
    even, buffers = layout.in_each_worker(assign, fresh.local, fields)
    local = fresh.local._replace(even=even, dealt=buffers)
    common = _build_partial_state(parts, parts.common, [arrays[k] for k in parts.common.state])
    return State(state.step, MatricesShared(params, common), local)
