"""Names the folders of a sweep's runs by their values, the same in every process."""

import contextlib
import functools
import hashlib
import re
import sys
from collections.abc import Iterator, Mapping, Set
from types import CellType, CodeType, FunctionType, MethodType
from typing import Any

import jax
import numpy as np

ADDRESS = re.compile(r" at 0x[0-9a-f]+")
MOST_BYTES = 255  # The longest file name on all common file systems.


def folder_name(values: Mapping[str, Any]) -> str:
    """Names a run's folder after its values.

    Slashes are replaced, because they would create subfolders.

    >>> folder_name({"learning_rate": 0.1, "data": "a/b", "seed": 0})
    'learning_rate=0.1,data=a_b,seed=0'
    """
    name = ",".join(f"{name}={_text(value)}" for name, value in values.items())
    name = name.replace("/", "_").replace("\\", "_")
    whole = name.encode(errors="surrogateescape")
    if len(whole) <= MOST_BYTES:
        return name
    return f"{whole[: MOST_BYTES - 20].decode(errors='ignore')}...{_digest(name)}"


def _text(value: Any) -> str:
    """Formats a value. A name, or a digest of its contents, replaces a memory address.

    >>> import optax
    >>> rates = [_text(optax.sgd(rate)) for rate in (0.1, 0.1, 0.2)]
    >>> rates[0] == rates[1], rates[0] == rates[2], _text(jax.nn.relu)
    (True, False, 'relu')
    """
    text = str(value)
    if isinstance(value, str) or not ADDRESS.search(text):
        return text
    name = getattr(value, "__name__", type(value).__name__)
    module = sys.modules.get(getattr(value, "__module__", None) or "")
    if getattr(module, name, None) is value:
        return name
    return f"{name.strip('<>')}-{_digest(' '.join(_texts(value, set())))}"


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode(errors="surrogateescape")).hexdigest()[:8]


def _texts(value: Any, seen: set[int]) -> Iterator[str]:
    """Yields strings that describe a value and its contents recursively, without memory addresses."""
    if isinstance(value, np.ndarray | jax.Array):
        yield f"{value.dtype}{value.shape}{np.asarray(value).tobytes().hex()}"
    elif isinstance(value, Set):
        yield from sorted(" ".join(_texts(each, seen)) for each in value)
    elif (inner := _inside(value)) is None:
        yield repr(value)
    else:
        yield type(value).__name__
        if id(value) not in seen:
            # Other objects live as long as their container, so their ids stay unique.
            if not isinstance(value, tuple):
                seen.add(id(value))
            for each in inner:
                yield from _texts(each, seen)


def _inside(value: Any) -> tuple[Any, ...] | None:
    """The values nested in a value; None if it is a leaf."""
    if isinstance(value, FunctionType):
        return value.__code__, value.__defaults__, value.__kwdefaults__, value.__closure__
    if isinstance(value, CellType):
        with contextlib.suppress(ValueError):  # a variable that has no value yet
            return (value.cell_contents,)
        return ()
    if isinstance(value, CodeType):
        return value.co_code, value.co_names, value.co_consts
    if isinstance(value, functools.partial):
        return value.func, value.args, value.keywords
    if isinstance(value, MethodType):
        return value.__func__, value.__self__
    if isinstance(value, Mapping):
        return tuple(value.items())
    if isinstance(value, tuple | list):
        return tuple(value)
    return tuple(getattr(value, "__dict__", {}).items()) if ADDRESS.search(repr(value)) else None
