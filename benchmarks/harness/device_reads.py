"""Counts how often a thread fetches a value from the devices, each time waiting for an answer."""

import contextlib
import threading
import traceback
from collections.abc import Iterator
from typing import Any
from unittest import mock

import jax
import numpy as np


@contextlib.contextmanager
def record_reads() -> Iterator[list[tuple[int, ...]]]:
    """Yields a list that gets the shape of each array that this thread reads for the first time.

    JAX has no hook for this, and its transfer guard is silent on CPUs. `float`, `bool` and `jax.device_get`
    go through a property of the array, and NumPy takes the buffer of an array on a CPU directly. The
    copies that Orbax makes for a checkpoint are left out.

    >>> with record_reads() as reads:
    ...     x = jax.numpy.ones(3)
    ...     _ = np.asarray(x), np.asarray(x), float(x.sum()), jax.device_get([x + 1])
    >>> reads
    [(3,), (), (3,)]
    """
    array_type: Any = type(jax.numpy.zeros(()))
    get_value = array_type._value.fget
    asarray = np.asarray
    thread = threading.current_thread()
    reads: list[tuple[int, ...]] = []
    seen: dict[int, jax.Array] = {}  # It holds the arrays, so that no other gets one of their ids.

    def note(x: Any) -> Any:
        is_ours = isinstance(x, array_type) and threading.current_thread() is thread
        if is_ours and id(x) not in seen and not _is_in_orbax():
            seen[id(x)] = x
            reads.append(x.shape)
        return x

    with (
        mock.patch.object(array_type, "_value", property(lambda x: get_value(note(x)))),
        mock.patch.object(np, "asarray", lambda x, *args, **more: asarray(note(x), *args, **more)),
    ):
        yield reads


def _is_in_orbax() -> bool:
    modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(None))
    return any(module.startswith("orbax.") for module in modules)
