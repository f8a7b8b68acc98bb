"""Lets public functions run inside `jax.set_mesh` of any mesh, with automatic or explicit axes."""

import contextlib
import contextvars
import functools
import sys
from collections.abc import Callable, Iterator
from typing import Any

import jax
from jax.core import Tracer
from jax.sharding import (
    AbstractMesh,
    AxisType,
    Mesh,
    NamedSharding,
    PartitionSpec,
    get_abstract_mesh,
)

from jaxdist.utils import compat

_KEEPS_DEVICES = jax.make_user_context(False)
_callers_mesh = contextvars.ContextVar[Mesh | None]("callers_mesh", default=None)


def under_any_mesh[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Decorates a function so that it runs without the mesh that the user has set.

    A trainer has a mesh of its own, which need not be the user's. JAX cannot compute with its arrays under
    another mesh, so results move to the user's mesh if they are replicated, or if that mesh has the same
    devices and the axes over which they are sharded. A value with `stays_on_its_mesh` is not moved.

    >>> mesh = jax.make_mesh((8,), ("data",), axis_types=(AxisType.Explicit,))
    >>> with jax.set_mesh(mesh):
    ...     under_any_mesh(lambda: get_abstract_mesh().empty)()
    True
    """

    @functools.wraps(function)
    def call(*args: P.args, **given: P.kwargs) -> R:
        if get_abstract_mesh().empty:
            return function(*args, **given)
        with _no_mesh():
            result = function(*args, **given)
        return _move_result(result)

    return call


def _move_result(result: Any) -> Any:
    """Applies `_usable` to each array. As pytrees, NNX modules would lose their tied weights."""
    nnx = sys.modules.get("flax.nnx")

    def is_module(x: Any) -> bool:
        return nnx is not None and isinstance(x, nnx.Module)

    leaves, structure = jax.tree.flatten(result, lambda x: _stays_on_its_mesh(x) or is_module(x))
    modules = [*filter(is_module, leaves)]
    if nnx is not None and modules:
        graph, state = nnx.split(modules)  # Modules may share weights with each other.
        modules = nnx.merge(graph, jax.tree.map(_usable, state))

    moved_modules = iter(modules)
    return structure.unflatten(next(moved_modules) if is_module(x) else _usable(x) for x in leaves)


def _stays_on_its_mesh(x: Any) -> bool:
    return hasattr(type(x), "stays_on_its_mesh")  # A user's own `__getattr__` may raise any error.


def find_current_mesh() -> Mesh | None:
    """The mesh of `jax.set_mesh`, or else that of the older `with mesh:`; None if there is none."""
    if not get_abstract_mesh().empty:
        return jax.sharding.get_mesh()
    resources = compat.thread_resources()
    if resources is None or resources.env.physical_mesh.empty:
        return None
    return resources.env.physical_mesh


def find_callers_mesh() -> Mesh | None:
    """`find_current_mesh`, or else `get_hidden_mesh`."""
    return find_current_mesh() or get_hidden_mesh()


def get_hidden_mesh() -> Mesh | None:
    """The mesh that `under_any_mesh` has hidden from the running function."""
    return _callers_mesh.get()


@contextlib.contextmanager
def _no_mesh() -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        try:
            stack.callback(_callers_mesh.reset, _callers_mesh.set(jax.sharding.get_mesh()))
            stack.enter_context(jax.set_mesh(None))
        except ValueError:  # in a function that is being traced
            stack.enter_context(tracing_without_mesh())
            stack.enter_context(_KEEPS_DEVICES(True))
        yield


def has_hidden_mesh() -> bool:
    """Whether the user's own `jit` is being traced under a mesh, with which JAX will lower it."""
    return _KEEPS_DEVICES.value


def tracing_without_mesh() -> Any:
    """A context without an abstract mesh, for tracing functions that bring their own mesh."""
    return jax.sharding.use_abstract_mesh(AbstractMesh((), ()))


def _usable(x: Any) -> Any:
    """Moves an array to the current mesh, where that is possible."""
    if isinstance(x, Tracer) or not isinstance(x, jax.Array):
        return x
    mesh = jax.sharding.get_mesh()
    where = x.sharding
    if getattr(where, "mesh", None) == mesh:
        return x
    if AxisType.Explicit not in mesh.axis_types and _has_devices(mesh, where):
        return x
    if x.is_fully_replicated:
        return jax.device_put(x, NamedSharding(mesh, PartitionSpec()))
    if isinstance(where, NamedSharding) and _has_axes(mesh, where):
        return jax.device_put(x, NamedSharding(mesh, where.spec))
    return x


def _has_devices(mesh: Mesh, where: jax.sharding.Sharding) -> bool:
    """Whether a mesh has the devices of a sharding, and in their order if that has a mesh too."""
    if isinstance(where, NamedSharding) and isinstance(where.mesh, Mesh):
        return [*where.mesh.devices.flat] == [*mesh.devices.flat]
    return where.device_set == {*mesh.devices.flat}


def _has_axes(mesh: Mesh, where: NamedSharding) -> bool:
    """Whether a mesh has the devices of a sharding, and the axes that it uses."""
    axes = jax.tree.leaves([*where.spec])
    same = all(mesh.shape.get(axis) == where.mesh.shape[axis] for axis in axes)
    return same and where.device_set == {*mesh.devices.flat}


def automatic(mesh: Mesh) -> Mesh:
    """The same mesh with automatic axes: `shard_map` rejects ordinary arrays on explicit ones."""
    return Mesh(mesh.devices, mesh.axis_names, axis_types=(AxisType.Auto,) * len(mesh.axis_names))


def to_abstract_automatic(mesh: Mesh | AbstractMesh) -> AbstractMesh:
    """`automatic`, without devices."""
    return mesh.abstract_mesh.update_axis_types(dict.fromkeys(mesh.axis_names, AxisType.Auto))


def explicit(mesh: Mesh) -> Mesh:
    """The same mesh with explicit axes."""
    kinds = (AxisType.Explicit,) * len(mesh.axis_names)
    return Mesh(mesh.devices, mesh.axis_names, axis_types=kinds)


def find_own_device(mesh: Mesh) -> Any:
    """A device of this process; any device if the mesh has only devices of others."""
    own_devices = (x for x in mesh.devices.flat if x.process_index == jax.process_index())
    return next(own_devices, mesh.devices.flat[0])
