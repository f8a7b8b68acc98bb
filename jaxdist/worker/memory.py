"""The memory that a worker has on each of its devices, from which tiles and microbatches take their sizes."""

import contextlib
from typing import Any

import jax

# The memory that is assumed of a CPU. Tiles and workspaces for less than this would only be slow.
DEFAULT_BYTES = 4 << 30
# What JAX could use of the devices that `jaxdist.plan.targets` has described, by their kind.
DESCRIBED_BYTES: dict[str, int] = {}

# This is part of the key of JAX's tracing caches, because it changes what a model is traced to.
_WORKER_BYTES = jax.make_user_context(None)


def measure_share(device: Any, workers: int = 1) -> int | None:
    """The share of one of some workers in the memory that JAX may use on a device; None if it has no limit.

    It is rounded down to a power of two, so that hosts whose limits differ a little compile the same step.
    """
    if device in jax.local_devices():
        limit = (device.memory_stats() or {}).get("bytes_limit")
    else:
        limit = DESCRIBED_BYTES.get(device.device_kind)
    return round_down(limit // workers) if limit else None


def round_down(size: int) -> int:
    """The largest power of two that does not exceed a size; at least 1.

    >>> round_down(100), round_down(64), round_down(0)
    (64, 64, 1)
    """
    return 1 << (max(size, 1).bit_length() - 1)


def use_bytes(size: int) -> contextlib.AbstractContextManager[Any]:
    """The context in which `get_bytes` returns this size."""
    return _WORKER_BYTES(max(size, 1))


def get_bytes() -> int:
    """The memory of the worker that is being traced; outside a trainer, that of the first device."""
    size = _WORKER_BYTES.value or measure_share(jax.local_devices()[0])
    return max(size or 0, DEFAULT_BYTES)
