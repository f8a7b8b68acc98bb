"""Initializes parameters already sharded, by tracing their function and compiling it with shardings.

If a worker is spread over several devices, no device and no process then ever holds the whole model.
"""

import gc
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import jax
import numpy as np
from jax.core import Tracer
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jaxdist.adapter.abstract import build_model
from jaxdist.adapter.roles import NOTHING, Untrained
from jaxdist.adapter.split_model import split
from jaxdist.algorithms.base import State
from jaxdist.errors import Refused
from jaxdist.execution import frozen
from jaxdist.execution.checks import arguments as checks
from jaxdist.execution.sharding.axis_types import call_in_mesh
from jaxdist.execution.sharding.placement import put_global
from jaxdist.execution.sharding.state_sharding import largest_axis, parameter_axes
from jaxdist.execution.sharding.worker_axes import NO_AXES, WorkerAxes
from jaxdist.jaxprs import Jaxpr, Literal
from jaxdist.jaxprs.table import get_primitive_name
from jaxdist.jaxprs.traversal import call_traced, walk_equations
from jaxdist.type_aliases import PyTree
from jaxdist.utils import error_texts
from jaxdist.utils.any_mesh import explicit
from jaxdist.utils.arguments import check_function
from jaxdist.utils.keys import is_key


@dataclass(frozen=True, eq=False)
class TracedParams:
    """Parameters that do not exist yet.

    Attributes:
      shapes: the split model, with `jax.ShapeDtypeStruct` for arrays.
      program: the traced function that makes them.
    """

    shapes: PyTree
    program: Jaxpr

    @property
    def constants(self) -> list[Any]:
        """The arrays that the function closes over: random keys, or parameters from a file."""
        return self.program.consts

    @property
    def inputs(self) -> list[Any]:
        """All that the result depends on: the constants, and the literals in the jaxpr, such as seeds."""
        operands = [x for equation in walk_equations(self.program, None) for x in equation.invars]
        return [*self.constants, *(x.val for x in operands if isinstance(x, Literal))]

    @property
    def sources(self) -> dict[int, int]:
        """The index among the constants of each parameter that exists already, by its index as a leaf."""
        jaxpr = self.program
        places = {id(x): i for i, x in enumerate(jaxpr.constvars)}
        return {i: places[id(x)] for i, x in enumerate(jaxpr.outvars) if id(x) in places}

    def make(self, *constants: Any) -> PyTree:
        """The parameters, from constants that are on the devices; called under `jax.jit`."""
        return call_traced(self.program.replace(consts=[*constants]), self.shapes)


def build_or_trace_params(
    function: Callable[[], Any], untrained: Untrained, axes: WorkerAxes
) -> Any:
    """Calls a function that makes a model; only traces it if its parameters are split over devices.

    Otherwise it runs eagerly, because compiled results would differ from earlier releases in the last bit.
    """
    if not parameter_axes(axes.mesh_of_model):
        try:
            return build_model(function)
        except (ValueError, RuntimeError) as error:
            if not error_texts.search(error_texts.NO_MESH, error):
                raise
    with jax.set_mesh(axes.mesh_of_model):
        return trace_params(function, untrained, axes)


def without_values(function: Callable[[], Any], untrained: Untrained, axes: WorkerAxes) -> Any:
    """Traces the function on any mesh, for parameters that a checkpoint will replace.

    A function that stores an array elsewhere, such as in a global that the loss reads, would leave a tracer
    there, so it is called again. `jax.checking_leaks` would notice that too, but turns off JAX's caches.
    """
    with jax.set_mesh(axes.mesh_of_model):
        params = trace_params(function, untrained, axes)
    if (
        isinstance(params, TracedParams)
        and not parameter_axes(axes.mesh_of_model)
        and _are_tracers_alive()
    ):
        return build_or_trace_params(function, untrained, axes)
    return params


def _are_tracers_alive() -> bool:
    gc.collect()
    return any(issubclass(kind, Tracer) for kind in {*map(type, gc.get_objects())})


def trace_params(
    function: Callable[[], PyTree], untrained: Untrained = NOTHING, axes: WorkerAxes = NO_AXES
) -> PyTree | TracedParams:
    """Traces a function that makes parameters; returns the parameters if it cannot be traced.

    A function that can be traced is called once, so that its side effects happen once.

    >>> trace_params(lambda: {"w": jax.numpy.ones((2, 3))}).shapes
    {'w': ShapeDtypeStruct(shape=(2, 3), dtype=float32)}
    >>> trace_params(lambda: {"w": np.ones(int(jax.numpy.int32(2) + 1))})
    {'w': array([1., 1., 1.])}
    """
    check_function("params", function)
    types = []

    def make(_: None) -> PyTree:
        params = checks.as_params(build_model(function), untrained)
        types[:] = [jax.typeof(x).sharding.spec for x in jax.tree.leaves(params)]
        return params

    try:
        program, shapes = jax.make_jaxpr(
            lambda: call_in_mesh(axes, make, None), return_shape=True
        )()
    except Refused:
        raise
    except Exception:  # A library that gets a tracer may raise any exception.
        return build_model(function)
    # On explicit axes the sharding of an array is part of its type.
    typed = [NamedSharding(explicit(axes.mesh), x) if axes.mesh and any(x) else None for x in types]
    requested = find_requested_shardings(program, reads_constraints=axes.user is not None)
    return TracedParams(_add_output_shardings(shapes, program, requested, typed), program)


def find_requested_shardings(
    program: Jaxpr, *, reads_constraints: bool
) -> dict[int, NamedSharding]:
    """The shardings of `jax.jit(..., out_shardings=...)` and of constraints, by the ids of their results."""
    requested = {}
    for equation in walk_equations(program, None):
        options = equation.params
        shardings = options.get("out_shardings", ())
        if reads_constraints and get_primitive_name(equation) == "sharding_constraint":
            shardings = [options["sharding"]]
        elif reads_constraints and get_primitive_name(equation) == "device_put":
            shardings = options["devices"]

        for result, sharding in zip(equation.outvars, shardings, strict=False):
            if (
                isinstance(sharding, NamedSharding)
                and PartitionSpec.UNCONSTRAINED not in sharding.spec
            ):
                requested[id(result)] = sharding
    return requested


def _add_output_shardings(
    shapes: PyTree, program: Jaxpr, requested: dict[int, NamedSharding], typed: list[Any]
) -> PyTree:
    """Gives each parameter the sharding that the function requests for it, or else that of its type."""
    leaves, structure = jax.tree.flatten(shapes)
    sharded = [
        jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=requested.get(id(result), default))
        for x, result, default in zip(leaves, program.outvars, typed, strict=True)
    ]
    return jax.tree.unflatten(structure, sharded)


def put_params(params: TracedParams, where: PyTree, mesh: Mesh) -> PyTree:
    """The parameters on the devices. Those that exist already are moved there if need be, but never copied.

    Args:
      params: the traced function.
      where: for each parameter its sharding, or an array that takes its place.
      mesh: the mesh under which the function was traced.
    """
    leaves = jax.tree.leaves(where)
    structure = jax.tree.structure(params.shapes)
    constants = list(params.constants)
    for i, source in params.sources.items():
        if isinstance(leaves[i], NamedSharding):
            leaves[i] = _put_without_copy(constants[source], leaves[i])
        constants[source] = leaves[i]
    missing = {i: x for i, x in enumerate(leaves) if isinstance(x, NamedSharding)}

    def make(*constants: Any) -> dict[int, jax.Array]:
        all_leaves = jax.tree.leaves(params.make(*constants))
        return {i: all_leaves[i] for i in missing}

    computed = {}
    if missing:
        computed = jax.jit(make, out_shardings=missing)(*put_constants(constants, mesh))
    return structure.unflatten(computed.get(i, x) for i, x in enumerate(leaves))


def _put_without_copy(x: Any, sharding: NamedSharding) -> jax.Array:
    if not isinstance(x, jax.Array):
        return put_global(np.asarray(x), sharding)
    if is_key(x) or len(x.devices()) > 1 or not sharding.is_fully_replicated:
        return put_global(x, sharding)
    # A transfer to all devices would also copy the array on the device that has it.
    copies = [jax.device_put(x, device) for device in sharding.addressable_devices]
    return jax.make_array_from_single_device_arrays(x.shape, sharding, copies, dtype=x.dtype)


def put_constants(constants: list[Any], mesh: Mesh) -> list[Any]:
    """Puts the constants of a traced function on the devices; large ones are split over those of a worker."""
    rules = [largest_axis(axis, mesh.shape[axis]) for axis in parameter_axes(mesh)]

    def put(x: Any) -> Any:
        if getattr(getattr(x, "sharding", None), "mesh", None) == mesh:
            return x
        if _is_on_mesh(x):  # the host must not gather it
            spec = rules[0]("", x.shape) if rules else PartitionSpec()
            return jax.device_put(x, NamedSharding(mesh, spec))
        if is_key(x) or not rules:
            return put_global(x, NamedSharding(mesh, PartitionSpec()))
        return put_global(np.asarray(x), NamedSharding(mesh, rules[0]("", x.shape)))

    return [put(x) for x in constants]


def _is_on_mesh(x: Any) -> bool:
    """Whether an array is on a mesh of several devices, as after `load_pretrained(name, mesh=mesh)`."""
    sharding = getattr(x, "sharding", None)
    return isinstance(sharding, NamedSharding) and sharding.mesh.size > 1 and not is_key(x)


def existing_arrays(
    params: PyTree | TracedParams, untrained: Untrained
) -> tuple[list[Any], list[Any]]:
    """The arrays of a model that take memory before its state is made: those that change, and the frozen."""
    if not isinstance(params, TracedParams):
        changing, frozen_arrays = frozen.split_frozen(split(params, untrained))
        return jax.tree.leaves(changing), jax.tree.leaves(frozen_arrays)

    sources = params.sources

    def find_constants(indices: PyTree) -> list[Any]:
        return [params.constants[sources[i]] for i in jax.tree.leaves(indices) if i in sources]

    structure = jax.tree.structure(params.shapes)
    leaf_indices = structure.unflatten(range(structure.num_leaves))
    changing_indices, frozen_indices = frozen.split_frozen(leaf_indices)
    return find_constants(changing_indices), find_constants(frozen_indices)


def is_materialized(params: PyTree | TracedParams) -> bool:
    """Whether every process holds the parameters, or most of them, before they are sharded."""
    if not isinstance(params, TracedParams):
        return True
    unsharded_size = sum(math.prod(x.shape) for x in params.constants if not _is_on_mesh(x))
    return 2 * unsharded_size > sum(math.prod(x.shape) for x in jax.tree.leaves(params.shapes))


def param_shapes(params: PyTree | TracedParams, untrained: Untrained = NOTHING) -> PyTree:
    """The split model with the shapes and dtypes of its arrays, which need not exist."""
    if isinstance(params, TracedParams):
        return params.shapes
    if isinstance(params, State):
        return checks.as_params(params)  # raises the error for a state
    leaves, structure = jax.tree.flatten(split(params, untrained))
    shapes = {
        i: jax.ShapeDtypeStruct(x.shape, x.dtype)
        for i, x in enumerate(leaves)
        if isinstance(x, jax.Array | jax.ShapeDtypeStruct)
    }

    def convert(arrays: dict[int, jax.Array]) -> PyTree:
        return checks.as_params(structure.unflatten(arrays.get(i, x) for i, x in enumerate(leaves)))

    return jax.eval_shape(convert, shapes)
