"""Copies arrays that span several processes to the host of each process."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import multihost_utils
from jax.sharding import Sharding

from jaxdist.utils.keys import is_key


def whole_array(x: jax.Array | np.ndarray) -> np.ndarray:
    """The whole array as NumPy; if processes hold different parts, all of them must call this function."""
    if isinstance(x, np.ndarray) or x.is_fully_addressable:
        return np.asarray(x)
    if x.is_fully_replicated:
        return np.asarray(x.addressable_data(0))
    return multihost_utils.process_allgather(x, tiled=True)


def on_host(x: Any) -> Any:
    """`whole_array` for any leaf of a model or a state: random keys stay keys, on a local device."""
    if not is_key(x):
        return whole_array(x)
    data = whole_array(jax.random.key_data(x))
    return jax.random.wrap_key_data(jnp.asarray(data), impl=jax.random.key_impl(x))


def local_rows(x: jax.Array) -> np.ndarray:
    """Returns this process's rows of an array that is sharded on axis 0, without communication."""
    if x.is_fully_addressable or x.is_fully_replicated:
        return whole_array(x)
    # If a row is on several devices, each of them has a full copy.
    shards = {shard.index[0].start or 0: shard.data for shard in x.addressable_shards}
    return np.concatenate([shards[start] for start in sorted(shards)])


def gather_rows(rows: np.ndarray, count: int, sharding: Sharding) -> np.ndarray:
    """Gathers the rows of all processes in every process; all processes must call this function.

    Args:
      rows: the rows of this process, from `local_rows` or computed from its results.
      count: total number of rows.
      sharding: the sharding of the original array.
    """
    if sharding.is_fully_addressable:
        return rows

    local_indices: set[int] = set()
    for index in sharding.addressable_devices_indices_map((count,)).values():
        if index:
            local_indices.update(range(count)[index[0]])

    local_bytes = _view_as_bytes(rows)
    all_bytes = np.zeros((count, local_bytes.shape[1]), np.uint8)
    all_bytes[sorted(local_indices)] = local_bytes
    global_array = jax.make_array_from_callback(all_bytes.shape, sharding, all_bytes.__getitem__)
    return whole_array(global_array).view(rows.dtype).reshape(count, *rows.shape[1:])


def gather_processes(rows: np.ndarray) -> np.ndarray:
    """All-gathers rows into `[processes, rows, ...]`. Every process must pass the same number of rows."""
    all_bytes = np.asarray(multihost_utils.process_allgather(_view_as_bytes(rows)))
    return all_bytes.view(rows.dtype).reshape(-1, *rows.shape)


def _view_as_bytes(rows: np.ndarray) -> np.ndarray:
    """Converts rows to bytes for sending, because JAX would truncate 64-bit sums to 32 bits."""
    return np.ascontiguousarray(rows).reshape(len(rows), -1).view(np.uint8)


def host_device() -> Any:
    """A CPU device of this process, or else its first accelerator: `JAX_PLATFORMS=cuda` hides the CPU."""
    try:
        return jax.local_devices(backend="cpu")[0]
    except RuntimeError:
        return jax.local_devices()[0]
