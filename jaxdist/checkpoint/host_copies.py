"""Decides how a process copies its shards to its host for a save: all at once, or piece by piece."""

import functools
import math
import os
import socket
from collections.abc import Iterator, Sequence
from typing import Any

import jax

from jaxdist.errors import Refused
from jaxdist.processes import coordinator
from jaxdist.utils import host_memory, root_logger

with root_logger.leave_unconfigured():
    import orbax.checkpoint as ocp

SWITCH = "JAXDIST_ASYNC_SAVES"
# Any host can copy a share of a state that is smaller than this, so the free memory is not checked.
SMALL_BYTES = 100_000_000
# While the devices wait for a background save, a smaller array keeps its host copy, since `alias` takes time.
TINY_BYTES = 16_384
# A copy may take this fraction of the free memory. The rest is for Orbax's buffers and for uneven shares.
MAX_FREE_MEMORY_FRACTION = 0.7


def read_async_setting() -> bool | None:
    """Whether `JAXDIST_ASYNC_SAVES` asks for asynchronous saves; None if it is not set.

    Raises:
      Refused: it is neither 0 nor 1.
    """
    value = os.environ.get(SWITCH, "")
    if value not in ("", "0", "1"):
        raise Refused(f"{SWITCH}={value!r}: expected 0 or 1; set {SWITCH}=0 to save synchronously")
    return value == "1" if value else None


def has_room(state_bytes: int) -> bool:
    """Whether this host has memory for its share of a state; all processes must call this function."""
    process_bytes = state_bytes / jax.process_count()
    if process_bytes < SMALL_BYTES:
        return True

    _, process_count = coordinator.rank_and_size()
    host_bytes = process_bytes
    if process_count > 1:
        host_bytes *= _count_processes_on_host()
    return host_bytes <= MAX_FREE_MEMORY_FRACTION * host_memory.available_bytes()


@functools.cache
def _count_processes_on_host() -> int:
    hostname = socket.gethostname()
    return coordinator.all_gather_json("host", hostname).count(hostname)


def alias(x: jax.Array) -> jax.Array:
    """Makes a new array on the same buffers, because JAX caches a host copy as long as its array lives."""
    shards = [shard.data for shard in x.addressable_shards]
    return jax.make_array_from_single_device_arrays(x.shape, x.sharding, shards, dtype=x.dtype)


def shard_bytes(x: jax.Array) -> int:
    """The size of the part of an array that one device holds."""
    return math.prod(x.sharding.shard_shape(x.shape)) * x.dtype.itemsize


class PiecewiseHandler(ocp.type_handlers.ArrayHandler):
    """An Orbax handler that copies and writes arrays in groups, instead of copying all of them first."""

    def __init__(self, piece_bytes: float, **options: Any) -> None:
        super().__init__(**options)
        self.piece_bytes = piece_bytes

    async def serialize(self, values: Sequence[Any], infos: Sequence[Any], args: Any = None) -> Any:
        """Returns the futures of the last piece, when that is on the host."""
        sizes = [shard_bytes(x) * len(x.sharding.addressable_devices) for x in values]
        min_alias_bytes = TINY_BYTES if math.isinf(self.piece_bytes) else 0
        futures: Sequence[Any] = []
        for piece in group_by_size(sizes, self.piece_bytes):
            for future in futures:
                future.result()
            arrays = [x if x.nbytes < min_alias_bytes else alias(x) for x in values[piece]]
            futures = await super().serialize(arrays, infos[piece], args and args[piece])
        return futures


def group_by_size(sizes: Sequence[int], max_bytes: float) -> Iterator[slice]:
    """Groups consecutive arrays up to a total size. A larger array is a group by itself.

    >>> [[1, 2, 9, 3, 1][piece] for piece in group_by_size([1, 2, 9, 3, 1], 4)]
    [[1, 2], [9], [3, 1]]
    """
    start = 0
    group_bytes = 0
    for index, size in enumerate(sizes):
        if index > start and group_bytes + size > max_bytes:
            yield slice(start, index)
            start = index
            group_bytes = 0
        group_bytes += size
    yield slice(start, len(sizes))
