"""Lists all that a function can read besides its arguments, to know without a trace that it has not changed.

Only the libraries below are trusted to compute with their arguments alone. Other Python code is followed
through its globals and closures. Anything else, such as a file or a random generator, leaves no answer.
"""

import dis
import enum
import functools
import gc
import types
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.core import Tracer

PURE_PACKAGES = {
    "jax",
    "jaxlib",
    "flax",
    "optax",
    "equinox",
    "einops",
    "jaxdist",
    "math",
    "functools",
}
IMPURE_BUILTINS = {"open", "input", "eval", "exec", "globals", "vars", "getattr", "__import__"}
CONSTANTS = (
    types.NoneType,
    int,
    float,
    complex,
    str,
    bytes,
    range,
    enum.Enum,
    np.generic,
    np.dtype,
)
CONTAINERS = (
    tuple,
    list,
    dict,
    set,
    frozenset,
    functools.partial,
    types.MethodType,
    types.CellType,
)
WRAPPERS = (types.SimpleNamespace, property, staticmethod, classmethod)
# CPython's flags of a class. One that is written in Python is on the heap, and can be changed.
IMMUTABLE_TYPE = 1 << 8
HEAP_TYPE = 1 << 9
# Beyond these limits, the list takes about as long as a trace.
MOST_VALUES = 5000
MOST_ARRAY_BYTES = 2**22


class OutsideValues(NamedTuple):
    """What some functions can read.

    Attributes:
      key: equal keys mean that none of it has changed.
      values: the objects whose addresses are in the key, which are valid while these exist.
    """

    key: tuple[Any, ...]
    values: list[Any]


def list_outside_values(roots: Iterable[Any]) -> OutsideValues | None:
    """What these functions, classes and objects can read; None if that is not certain."""
    key = []
    values = [*roots]
    positions: dict[int, int] = {}
    for position, value in enumerate(values):  # The list grows during this search.
        first_position = positions.setdefault(id(value), position)
        parts = _list_parts(value) if first_position == position else []
        if parts is None or len(values) > MOST_VALUES:
            return None
        key.append(
            (first_position, len(parts), _identify(value) if first_position == position else None)
        )
        values += parts
    return OutsideValues(tuple(key), values)


def _identify(value: Any) -> Any:
    """What tells a value from others with the same parts. A lambda in a loop is a new object each time."""
    if isinstance(value, np.ndarray):
        return value.dtype, value.shape, value.tobytes()
    if isinstance(value, types.FunctionType):
        return id(value.__code__)
    return type(value) if isinstance(value, CONTAINERS) else id(value)


def _list_parts(value: Any) -> list[Any] | None:
    """The values on which a value depends; None if they are unknown."""
    if isinstance(value, (*CONSTANTS, np.ufunc, jax.Array, jax.stages.Wrapped)):
        # JAX does not trace a jitted function again either.
        return None if isinstance(value, Tracer) else []
    if isinstance(value, np.ndarray):
        return [] if value.nbytes <= MOST_ARRAY_BYTES and not value.dtype.hasobject else None
    if isinstance(value, types.FunctionType):
        return _list_function_parts(value)
    if isinstance(value, type):
        return _list_class_parts(value)
    if isinstance(value, dict):
        return [*value, *value.values()]
    if isinstance(value, (*CONTAINERS, *WRAPPERS)):
        return gc.get_referents(value)
    if isinstance(value, types.ModuleType | types.BuiltinFunctionType):
        return [] if _is_pure(value) else None
    if isinstance(value, jax.Ref):
        return None
    # A class that is written in C leaves no answer, because its objects may hide their state.
    return [type(value), *gc.get_referents(value)]


def _list_function_parts(function: types.FunctionType) -> list[Any] | None:
    parts = [function.__defaults__, function.__kwdefaults__, function.__closure__]
    if _is_pure(function.__globals__.get("__name__")):
        return parts

    global_names, attribute_names = _list_names(function.__code__)
    for name in global_names:
        if name in function.__globals__:
            parts += _read_through_modules(function.__globals__[name], attribute_names)
        elif name in IMPURE_BUILTINS:
            return None
    return parts


def _read_through_modules(value: Any, names: tuple[str, ...]) -> list[Any]:
    """A value, or for a module those of its attributes that a function names."""
    if not isinstance(value, types.ModuleType) or _is_pure(value):
        return [value]
    attributes = vars(value)
    # A name that a module lacks here may be one that it makes on demand, as NumPy does for `random`.
    is_lazy = "__getattr__" in attributes and any(
        name not in attributes and name in dir(value) for name in names
    )
    return [value] if is_lazy else [attributes[name] for name in names if name in attributes]


def _list_class_parts(cls: type) -> list[Any] | None:
    if _is_pure(cls) or cls is object or issubclass(cls, CONSTANTS) or cls in CONTAINERS:
        return []
    attributes: Mapping[str, Any] = vars(cls)
    if cls.__flags__ & IMMUTABLE_TYPE or not cls.__flags__ & HEAP_TYPE:
        return None
    return [*cls.__bases__, *(x for name, x in attributes.items() if _may_be_read(name, x))]


def _may_be_read(name: str, attribute: Any) -> bool:
    """Whether an attribute of a class is more than Python's bookkeeping."""
    if isinstance(attribute, types.MemberDescriptorType) or name == "__repr__":
        return False
    return callable(attribute) or not name.startswith(("__", "_abc"))


@functools.lru_cache(maxsize=1024)
def _list_names(code: types.CodeType) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """The globals and all names in the code of a function, and of those that it defines."""
    global_names = []
    names = [*code.co_names]
    for instruction in dis.get_instructions(code):
        if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
            global_names.append(instruction.argval)
        elif instruction.opname == "IMPORT_NAME":
            global_names.append("__import__")
        elif isinstance(instruction.argval, types.CodeType):
            inner_globals, inner_names = _list_names(instruction.argval)
            global_names += inner_globals
            names += inner_names
    return tuple(dict.fromkeys(global_names)), tuple(dict.fromkeys(names))


def _is_pure(owner: Any) -> bool:
    """Whether a module, its name, or a class or function in it belongs to a trusted library."""
    if isinstance(owner, types.ModuleType):
        owner = owner.__name__
    name = owner if isinstance(owner, str) else getattr(owner, "__module__", None)
    return str(name).split(".")[0] in PURE_PACKAGES


def list_static_values(structure: Any) -> list[Any]:
    """The classes, functions and objects in the structure of a pytree that belong to no trusted library."""
    found = []
    pending = [structure]
    seen = {}
    while pending:
        value = pending.pop()
        if id(value) in seen or isinstance(value, CONSTANTS):
            continue
        seen[id(value)] = value
        is_code = isinstance(value, type | types.FunctionType | types.ModuleType)
        if isinstance(value, jax.tree_util.PyTreeDef):
            pending += [value.node_data(), *value.children()]
        elif not is_code and (
            type(value) in (tuple, list, dict, frozenset) or _is_pure(type(value))
        ):
            pending += gc.get_referents(value)
        elif not (isinstance(value, type) and _is_pure(value)):
            found.append(value)
    return found
