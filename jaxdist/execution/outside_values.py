"""Lists all that a function can read besides its arguments, to know without a trace that it has not changed.

Only JAX's libraries are trusted to compute with their arguments alone. Other Python code is followed through
its globals and closures. Anything else, such as a file or a random generator, leaves no answer.
"""

import dis
import functools
import gc
import re
import types
from collections.abc import Iterable
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.core import Tracer

PURE_MODULES = re.compile(r"(jax|jaxlib|jaxdist|flax|optax|equinox|einops|math|functools)(\.|$)")
# Their functions with such names may read a file.
READERS = re.compile(r"load|restore|file|deseriali[sz]e|read_")
IMPURE_BUILTINS = {"open", "input", "eval", "exec", "globals", "vars", "getattr", "__import__"}
CONSTANTS = {types.NoneType, bool, int, float, complex, str, bytes, range, object}
CONTAINERS = {tuple, list, dict, set, frozenset, functools.partial, types.SimpleNamespace}
CONTAINERS |= {types.MethodType, types.CellType, property, staticmethod, classmethod}
# JAX does not trace a jitted function again either.
IMMUTABLE = (np.generic, np.dtype, np.ufunc, jax.Array, type(jax.jit(abs)))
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
    key: list[Any] = []
    values = [*roots]
    positions: dict[int, int] = {}
    for position, value in enumerate(values):  # The list grows during this search.
        first_position = positions.setdefault(id(value), position)
        if first_position < position:
            key.append(first_position)
            continue
        parts = _list_parts(value)
        if parts is None or len(values) > MOST_VALUES:
            return None
        key.append((_identify(value), len(parts)))
        values += parts
    return OutsideValues(tuple(key), values)


def _identify(value: Any) -> Any:
    """What tells a value from others with the same parts. A lambda in a loop is a new object each time."""
    kind = type(value)
    if kind is np.ndarray:
        return value.dtype, value.shape, value.tobytes()
    if kind is types.FunctionType:
        return id(value.__code__)
    return kind if kind in CONTAINERS else id(value)


def _list_parts(value: Any) -> list[Any] | None:
    """The values on which a value depends; None if they are unknown."""
    kind = type(value)  # `isinstance` may call an object's own `__getattr__`.
    if issubclass(kind, Tracer | jax.Ref):
        return None
    if kind in CONSTANTS or issubclass(kind, IMMUTABLE):
        return []
    if kind is np.ndarray:
        return [] if value.nbytes <= MOST_ARRAY_BYTES and not value.dtype.hasobject else None
    if kind is types.FunctionType:
        return _list_function_parts(value)
    if kind is types.BuiltinFunctionType:
        return [] if _is_pure(value.__module__) else None
    if issubclass(kind, types.ModuleType):
        return [] if _is_pure(value.__name__) else None
    if issubclass(kind, type):
        return _list_class_parts(value)
    # The collector does not visit keys that are strings.
    keys = [*dict.keys(value)] if issubclass(kind, dict) else []
    return [kind, *keys, *gc.get_referents(value)]


def _list_function_parts(function: types.FunctionType) -> list[Any] | None:
    parts = [function.__defaults__, function.__kwdefaults__, function.__closure__]
    if _is_pure(function.__globals__.get("__name__")):
        return None if READERS.search(function.__name__) else parts

    parts.append(vars(function))
    for name, *attributes in _list_globals(function.__code__):
        if name in function.__globals__:
            parts.append(_read_from_modules(function.__globals__[name], attributes))
        elif name in IMPURE_BUILTINS:
            return None
    return parts


def _read_from_modules(value: Any, attributes: list[str]) -> Any:
    """Follows a dotted name for as long as it passes through modules."""
    for name in attributes:
        if not issubclass(type(value), types.ModuleType) or name not in vars(value):
            break
        value = vars(value)[name]
    return value


def _list_class_parts(cls: type) -> list[Any] | None:
    is_known = cls in CONSTANTS or cls in CONTAINERS or issubclass(cls, np.generic)
    if is_known or _is_pure(cls.__module__):
        return []
    if cls.__flags__ & IMMUTABLE_TYPE or not cls.__flags__ & HEAP_TYPE:
        return None  # The objects of a class that is written in C may hide their state.
    return [*cls.__bases__, *(x for name, x in vars(cls).items() if _may_be_read(name, x))]


def _may_be_read(name: str, attribute: Any) -> bool:
    """Whether an attribute of a class is more than Python's bookkeeping."""
    if type(attribute) is types.MemberDescriptorType or name in ("__repr__", "__replace__"):
        return False
    return callable(attribute) or not name.startswith(("__", "_abc"))


@functools.lru_cache(maxsize=1024)
def _list_globals(code: types.CodeType) -> list[list[str]]:
    """The dotted names that a function and those inside of it begin with a global."""
    names = []
    dotted_name = []
    for instruction in dis.get_instructions(code):
        if instruction.opname in ("LOAD_ATTR", "LOAD_METHOD"):
            dotted_name.append(instruction.argval)
            continue
        dotted_name = []
        if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
            dotted_name.append(instruction.argval)
            names.append(dotted_name)
        elif instruction.opname == "IMPORT_NAME":
            names.append(["__import__"])
        elif isinstance(instruction.argval, types.CodeType):
            names += _list_globals(instruction.argval)
    return names


def _is_pure(module_name: str | None) -> bool:
    return PURE_MODULES.match(module_name or "") is not None


def list_static_values(structure: Any) -> list[Any]:
    """The classes, functions and objects in the structure of a pytree that belong to no trusted library."""
    found = []
    pending = [structure]
    seen = {}
    while pending:
        value = pending.pop()
        kind = type(value)
        if id(value) in seen or kind in CONSTANTS:
            continue
        seen[id(value)] = value
        if kind is jax.tree_util.PyTreeDef:
            pending += [value.node_data(), *value.children()]
        elif issubclass(kind, type):
            found += [] if _is_pure(value.__module__) else [value]
        elif kind in (tuple, list, dict, frozenset) or _is_pure(kind.__module__):
            pending += gc.get_referents(value)
        else:
            found.append(value)
    return found
