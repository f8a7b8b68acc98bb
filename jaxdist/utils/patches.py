"""Replaces an attribute of another library for the duration of a block.

Blocks may overlap in any order and in any threads. When the last one ends, the owner is as it was before.
docs/reference/upgrading_jax.md lists what is patched.
"""

import atexit
import contextlib
import functools
import threading
import warnings
from collections.abc import Callable, Iterator
from typing import Any

Function = Callable[..., Any]

_LOCK = threading.RLock()
# For each patched attribute: its value, whether the owner itself defines it, and the changes of open blocks.
_ACTIVE: dict[tuple[Any, str], tuple[Any, bool, list[Function]]] = {}


@contextlib.contextmanager
def replaced(
    owner: Any, name: str, change: Function, *, consequence: str = "Some work may be slower."
) -> Iterator[None]:
    """Replaces an attribute by `change(attribute)` for all threads.

    Args:
      owner: a module or a class.
      name: the name of the attribute.
      change: it is applied once, however many open blocks ask for it.
      consequence: what the warning says if the attribute does not exist. The block then runs unpatched.
    """
    if not hasattr(owner, name):
        warnings.warn(
            f"jaxdist cannot patch {owner.__name__}.{name}, which the installed version lacks. "
            f"{consequence} Upgrade jaxdist, or install the versions in its constraints.txt.",
            RuntimeWarning,
            stacklevel=3,
        )
        yield
        return
    with _LOCK:
        unpatched = getattr(owner, name), name in vars(owner), []
        changes = _ACTIVE.setdefault((owner, name), unpatched)[2]
        changes.append(change)
    try:
        _install(owner, name)
        yield
    finally:
        with _LOCK:
            changes.remove(change)
            _install(owner, name)


def keep_until_exit(*replacements: contextlib.AbstractContextManager[None]) -> None:
    """Enters some blocks of `replaced`, which end with the process."""
    stack = contextlib.ExitStack()
    for replacement in replacements:
        stack.enter_context(replacement)
    atexit.register(stack.close)


def _install(owner: Any, name: str) -> None:
    with _LOCK:
        value, is_defined, changes = _ACTIVE[owner, name]
        for change in dict.fromkeys(changes):
            value = change(value)
        setattr(owner, name, value)
        if not changes:
            del _ACTIVE[owner, name]
            if not is_defined:
                delattr(owner, name)


def wrapper(function: Function) -> Function:
    """Turns `function(original, *args, **options)` into a `change` for `replaced`."""
    return lambda original: functools.wraps(original)(lambda *x, **y: function(original, *x, **y))


def spy_on(owner: Any, name: str, listener: Function) -> contextlib.AbstractContextManager[None]:
    """Calls a listener before each call that this thread makes to a function of another library."""
    thread = threading.get_ident()

    @wrapper
    def with_listener(original: Function, /, *args: Any, **options: Any) -> Any:
        if threading.get_ident() == thread:
            listener(*args, **options)
        return original(*args, **options)

    consequence = "A loss that drops its updates of the model may go unnoticed."
    return replaced(owner, name, with_listener, consequence=consequence)
