"""Resizes a large state on its devices, part by part, so that no process holds more of it than its share."""

import itertools
import warnings
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.core import Tracer
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jaxdist.adapter.annotations import restrict_spec
from jaxdist.adapter.leaves import Leaf, list_leaves, to_name
from jaxdist.algorithms.base import State
from jaxdist.errors import Refused
from jaxdist.execution.program import state_shardings
from jaxdist.execution.sharding import mirrors
from jaxdist.execution.sharding.annotations import SPARE
from jaxdist.execution.sharding.placement import put_global
from jaxdist.execution.sharding.state_sharding import default_rule, model_axes
from jaxdist.execution.trainer import Trainer
from jaxdist.jaxprs import Jaxpr, jaxpr_as_fun
from jaxdist.jaxprs.editing import remove_dead_code
from jaxdist.processes.global_arrays import on_host
from jaxdist.type_aliases import Params
from jaxdist.worker import AXIS, layout
from jaxdist.worker.move_shards import move_array

# Resize functions use NumPy for arrays on the host. Only leaves of at least this size stay on
# the devices, and the function is traced for them.
HOST_BYTES = 1 << 20
# Each part is compiled separately. More parts need less memory and more compile time.
PARTS = 8


class Conversion(NamedTuple):
    """A resize as a program on the new devices. It is made from shapes, by `plan_conversion`.

    Attributes:
      given: the shapes and shardings of its arguments: the old state, and if that moves to the new mesh, the
        parameters from which new workers start.
      like: the shapes and shardings of the new state.
      fresh: `fresh(*given)` -> the initial state of the new workers.
    """

    given: tuple[State, Params | None]
    like: State
    fresh: Callable[[State, Params | None], State]

    def traced(
        self, convert: Callable[[State, State], State], small: list[Any], small_fresh: list[Any]
    ) -> Jaxpr:
        """Traces a resize function, with the values of `small_leaves` of the old and the fresh state."""

        def program(state: State, params: Params | None) -> State:
            fresh = _with_host_leaves(self.fresh(state, params), small_fresh)
            new_state = convert(_with_host_leaves(state, small), fresh)
            # A leaf that is returned as it came would share its memory with the old state.
            return jax.tree.map(lambda x: jnp.copy(x) if isinstance(x, Tracer) else x, new_state)

        with warnings.catch_warnings(action="error"):  # a float64 computation would be truncated
            return jax.make_jaxpr(program)(*self.given)


def plan_conversion(state: State, before: Trainer, after: Trainer) -> Conversion:
    """Plans the resize of a state of `before`, which may be shapes with shardings."""
    params = jax.eval_shape(before.programs.restart_at, state)
    like = after.abstract_state(_with_annotations(params, before, after.inner_mesh))
    shardings = tuple(x.sharding for x in jax.tree.leaves(like))

    def fresh(state: State, params: Params | None) -> State:
        start = before.programs.restart_at(state) if params is None else params
        return after.programs.start(shardings, start)

    # XLA may abort at a program with two meshes that spread their workers in different ways.
    is_spread = bool({*model_axes(before.inner_mesh), *model_axes(after.inner_mesh)} - {SPARE})
    same_devices = [*before.inner_mesh.devices.flat] == [*after.inner_mesh.devices.flat]
    if before.inner_mesh == after.inner_mesh or (same_devices and not is_spread):
        return Conversion((state, None), like, fresh)
    return Conversion(_on_new_devices(state, params, after), like, fresh)


def restart_params(state: State, before: Trainer, after: Trainer) -> Params:
    """The parameters for `after.init`, which would take the layout of another mesh for an annotation."""
    params = before.programs.restart_at(state)
    old = _model_axis_sizes(before.inner_mesh)
    new = _model_axis_sizes(after.inner_mesh)
    if not old or old == new:
        return params
    return jax.tree.map(_place_like, params, plan_conversion(state, before, after).given[1])


def _model_axis_sizes(mesh: Mesh) -> dict[str, int]:
    return {axis: mesh.shape[axis] for axis in model_axes(mesh) if axis != SPARE}


def _with_annotations(params: Params, before: Trainer, mesh: Mesh) -> Params:
    """Gives shapes the layouts that the arrays of the model had by themselves, where these fit the mesh."""
    if before.spec.execution.sharding is not None:
        return params
    rule = default_rule(before.inner_mesh)
    chosen = {x.path: x for x in before.spec.axes.layouts if x.spec != rule("", x.shape)}

    def annotate(leaf: Leaf) -> Any:
        x = leaf.value
        param = mirrors.find_namesake(to_name(leaf.path), x.shape, chosen)
        if param is None:
            return x
        sharding = NamedSharding(mesh, restrict_spec(param.spec, mesh.axis_names))
        fits = layout.divides(sharding.spec, x.shape, mesh.shape)
        return x.update(sharding=sharding) if fits else x

    return jax.tree.structure(params).unflatten(map(annotate, list_leaves(params)))


class _WithParams(NamedTuple):
    """The shared state together with the parameters of new workers, so that both are laid out alike."""

    kept: Any
    params: Params


def _on_new_devices(state: State, params: Params, after: Trainer) -> tuple[State, Params]:
    """Lays out the old state like the new one; a worker axis that does not fit splits another dimension."""
    mesh = after.inner_mesh
    both = state._replace(shared=_WithParams(state.shared, params))

    def place(x: Any, sharding: NamedSharding) -> jax.ShapeDtypeStruct:
        names = layout.axes_by_dimension(sharding.spec, x.ndim)
        if names[:1] == [(AXIS,)] and len(x) % mesh.shape[AXIS]:
            sharding = NamedSharding(
                mesh, layout.complete_spec(x.shape, [(), *names[1:]], mesh.shape)
            )
        return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding)

    shapes = jax.tree.map(place, both, state_shardings(after.spec, mesh, both, ()))
    return shapes._replace(shared=shapes.shared.kept), shapes.shared.params


def resize_on_devices(
    state: State,
    before: Trainer,
    after: Trainer,
    convert: Callable[[State, State], State],
    *,
    donate: bool = False,
) -> State | None:
    """The state for the trainer `after`, made by programs on the devices.

    Args:
      state: a state of `before`.
      before: the trainer that made the state.
      after: the trainer to continue with.
      convert: the algorithm's resize function, see `jaxdist.algorithms.base.Resize`.
      donate: whether to delete each leaf of `state` as soon as no further part needs it.

    Returns:
      The state; None if it is small, or `convert` cannot be traced.

    Raises:
      Refused: `convert` rejects the state.
    """
    if not any(map(_is_large, jax.tree.leaves(state))):
        return None

    plan = plan_conversion(state, before, after)
    params = None
    if plan.given[1] is not None:
        params = jax.tree.map(_place_like, before.programs.restart_at(state), plan.given[1])

    small_fresh = jax.jit(
        lambda *arguments: small_leaves(plan.fresh(*arguments)),
        out_shardings=NamedSharding(after.inner_mesh, PartitionSpec()),
    )(state if params is None else None, params)
    small = jax.tree.map(on_host, (small_leaves(state), small_fresh))

    try:
        traced = plan.traced(convert, *small)
    except Refused:
        raise
    except Exception:  # A library that gets a tracer may raise any exception.
        return None

    leaves = _run_in_parts(traced, jax.tree.leaves((state, params)), plan, donate=donate)
    return jax.tree.unflatten(jax.tree.structure(plan.like), leaves)


def _place_like(x: jax.Array, like: Any) -> jax.Array:
    if x.sharding == like.sharding:
        return x
    if _is_large(x):
        return move_array(x, like.sharding)
    return put_global(on_host(x), like.sharding)


def _run_in_parts(
    program: Jaxpr, arguments: list[jax.Array], plan: Conversion, *, donate: bool
) -> Iterator[jax.Array]:
    """Runs a jaxpr in up to `PARTS` parts, each of which computes some of its results.

    Args:
      program: the jaxpr.
      arguments: its arguments. Each part moves those that it needs to the new devices.
      plan: the shardings of its arguments and results.
      donate: see `resize_on_devices`.
    """
    outputs = jax.tree.leaves(plan.like)
    placements = list(zip(arguments, jax.tree.leaves(plan.given), strict=True))
    parts = _split_evenly([x.size * x.dtype.itemsize for x in outputs])

    subprograms = []
    for part in parts:
        is_computed = [i in part for i in range(len(outputs))]
        subprograms.append(remove_dead_code(program, is_computed))

    for number, part in enumerate(parts):
        subprogram, is_needed = subprograms[number]
        run = jax.jit(jaxpr_as_fun(subprogram), out_shardings=[outputs[i].sharding for i in part])
        # No variable holds the moved arguments, so that they are freed after the call.
        results = run(
            *[_place_like(x, like) for x, like in itertools.compress(placements, is_needed)]
        )
        jax.block_until_ready(results)

        if donate:
            for i, x in enumerate(arguments):
                if not any(is_used[i] for _, is_used in subprograms[number + 1 :]):
                    x.delete()
        yield from results


def _split_evenly(sizes: list[int]) -> list[range]:
    """Splits a list into neighboring parts of nearly equal sums.

    >>> _split_evenly([0, 80, 10, 10, 10, 10, 0])
    [range(0, 2), range(2, 4), range(4, 7)]
    """
    target_size = sum(sizes) / PARTS
    ends = []
    part_size = 0
    for i, size in enumerate(sizes):
        part_size += size
        if part_size >= target_size:
            ends.append(i + 1)
            part_size = 0
    ends = [*ends[:-1], len(sizes)]
    return [range(start, end) for start, end in itertools.pairwise([0, *ends])]


def _is_large(x: Any) -> bool:
    # The mean of wide integers needs float64, which only the host is sure to have.
    is_traced = jnp.issubdtype(x.dtype, jnp.floating) or x.dtype.itemsize <= 2
    return is_traced and x.size * x.dtype.itemsize >= HOST_BYTES


def small_leaves(state: State) -> list[Any]:
    """The leaves that a resize function gets on the host."""
    return [x for x in jax.tree.leaves(state) if not _is_large(x)]


def _with_host_leaves(state: State, small: list[Any]) -> State:
    """Replaces the `small_leaves` of a traced state by their copies on the host."""
    host_leaves = iter(small)
    return jax.tree.map(lambda x: x if _is_large(x) else next(host_leaves), state)
