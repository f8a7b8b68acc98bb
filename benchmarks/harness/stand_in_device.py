"""Makes a step on CPU devices wait as if an accelerator were computing it, while the host runs on.

`jax.pure_callback` cannot do that, because JAX runs a CPU program with a callback in the thread that calls
it. So this is a handler for XLA's foreign function interface, with the beginnings of the C structures in
xla/ffi/api/c_api.h.
"""

import ctypes
import itertools
import threading
import time
from collections.abc import Callable
from ctypes import POINTER, c_int, c_int64, c_size_t, c_void_p

import jax
import jax.numpy as jnp

METADATA_EXTENSION = 1
API_VERSION = 0, 1


class _Metadata(ctypes.Structure):
    _fields_ = (("sizes", c_size_t * 2), ("extension", c_void_p), ("version", c_int * 2))


class _Extension(ctypes.Structure):
    _fields_ = (
        ("size", c_size_t),
        ("kind", c_int),
        ("next", c_void_p),
        ("metadata", POINTER(_Metadata)),
    )


class _Buffer(ctypes.Structure):
    _fields_ = (
        ("size", c_size_t),
        ("extension", c_void_p),
        ("dtype", c_int),
        ("data", POINTER(ctypes.c_int32)),
    )


class _CallFrame(ctypes.Structure):
    _fields_ = (
        ("size", c_size_t),
        ("extension", POINTER(_Extension)),
        ("api", c_void_p),
        ("context", c_void_p),
        ("stage", c_int),
        ("arguments_size", c_size_t),
        ("arguments_extension", c_void_p),
        ("argument_count", c_int64),
        ("argument_types", c_void_p),
        ("arguments", POINTER(POINTER(_Buffer))),
    )


_numbers = itertools.count()
_handlers: list[object] = []  # XLA has only their addresses.


def make_device_call(function: Callable[[int], object]) -> Callable[[jax.Array], jax.Array]:
    """Returns `call(step)` for use in a loss. Each device then calls `function(step)` in a thread of XLA.

    The result of `call` is zero, and must be added to the loss, or XLA would remove the call.
    """

    @ctypes.CFUNCTYPE(c_void_p, POINTER(_CallFrame))
    def handle(pointer: ctypes._Pointer[_CallFrame]) -> None:
        frame = pointer.contents
        if frame.extension and frame.extension.contents.kind == METADATA_EXTENSION:
            frame.extension.contents.metadata.contents.version[:] = API_VERSION
        else:
            function(frame.arguments[0].contents.data[0])

    name = f"stand_in_device_{next(_numbers)}"
    _handlers.append(handle)
    jax.ffi.register_ffi_target(name, jax.ffi.pycapsule(handle), platform="cpu")
    result = jax.ShapeDtypeStruct((), jnp.int32)
    call = jax.ffi.ffi_call(name, result, vmap_method="sequential", input_output_aliases={0: 0})
    return lambda step: (call(step) - step).astype(jnp.float32)


class StandInDevice:
    """A device on which a step takes a fixed time, from its dispatch or from the end of the step before.

    The real computation on the CPU takes place within that time.
    """

    def __init__(self, step_seconds: float) -> None:
        self.compute = make_device_call(self._wait)
        self._step_seconds = step_seconds
        self._dispatch_times: dict[int, float] = {}
        self._end_times: dict[int, float] = {}
        self._lock = threading.Lock()

    def note_dispatch(self, step: int) -> None:
        """Call this when the host has dispatched a step, counted from 0."""
        self._dispatch_times.setdefault(step, time.perf_counter())

    def compute_idle_share(self, steps: range) -> float:
        """The share of the time of some steps in which the device had no step."""
        seconds = self._end_times[steps[-1]] - self._end_times[steps[0] - 1]
        return max(0.0, 1 - len(steps) * self._step_seconds / seconds)

    def _wait(self, step: int) -> None:
        with self._lock:  # All simulated devices end a step at the same time.
            self.note_dispatch(step)  # It may start before the host returns from its call.
            start_time = max(self._dispatch_times[step], self._end_times.get(step - 1, 0.0))
            end_time = self._end_times.setdefault(step, start_time + self._step_seconds)
        time.sleep(max(0.0, end_time - time.perf_counter()))
