"""Reads the arrays of a verified checkpoint one chunk at a time, so that none is ever whole in memory."""

import itertools
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import jax
import numpy as np
import tensorstore as ts

from jaxdist.checkpoint import orbax_arrays, orbax_folders
from jaxdist.processes import coordinator
from jaxdist.utils import host_memory


def open_arrays(root: Path, step: int, names: Iterable[str]) -> Iterator[tuple[str, Any]]:
    """Yields each name with its array in TensorStore, which can be read until the iteration ends."""
    with orbax_folders.open_merged_view(root, step) as view:
        files = orbax_folders.make_store_spec(view / str(step) / "state")
        for name in names:
            store = {"driver": "ocdbt", "base": files, "path": name}
            yield name, ts.open({"driver": "zarr", "kvstore": store}, read=True).result()
            host_memory.release()


def list_chunk_slices(stored: Any) -> Iterator[tuple[slice, ...]]:
    """Indices that cut a stored array into parts with the shape of its chunks."""
    sizes = zip(stored.shape, stored.chunk_layout.read_chunk.shape or (), strict=True)
    parts = [[slice(i, min(i + n, size)) for i in range(0, size, n)] for size, n in sizes]
    return itertools.product(*parts)


def read_unless_held(
    live_arrays: Mapping[str, jax.Array], root: Path, step: int, targets: dict[str, Any]
) -> dict[str, Any]:
    """`orbax_arrays.read`, with `live_arrays` in place of equal stored ones. All processes call it."""
    candidates = [
        name
        for name, x in targets.items()
        if name in live_arrays
        and (live_arrays[name].shape, live_arrays[name].dtype) == (x.shape, x.dtype)
        and live_arrays[name].sharding.is_equivalent_to(x.sharding, x.ndim)
    ]

    equal_names = []
    try:
        equal_names = [
            name
            for name, stored in open_arrays(root, step, candidates)
            if _has_equal_shards(live_arrays[name], stored)
        ]
    finally:  # The other processes must not wait for one that has failed to read.
        names_by_process = coordinator.all_gather_json("equal arrays", equal_names)

    arrays = {}
    for name in equal_names:
        if all(name in (names or ()) for names in names_by_process):
            arrays[name] = live_arrays[name]

    remaining_targets = {name: target for name, target in targets.items() if name not in arrays}
    if remaining_targets:
        arrays |= orbax_arrays.read(root, step, remaining_targets)
    return arrays


def _has_equal_shards(array: jax.Array, stored: Any) -> bool:
    """Whether the shards of this process have the stored bits."""
    if (stored.shape, stored.dtype.name) != (array.shape, array.dtype.name):
        return False

    distinct_shards = {str(shard.index): shard for shard in array.addressable_shards}
    for shard in distinct_shards.values():
        stored_shard = stored[shard.index][ts.d[:].translate_to[0]]
        # On a CPU this is a view. From an accelerator only one box at a time is fetched.
        data = np.asarray(shard.data) if shard.device.platform == "cpu" else shard.data
        for box in list_chunk_slices(stored_shard):
            stored_chunk = stored_shard[box].read().result()
            if not np.array_equal(_view_bits(data[box]), _view_bits(stored_chunk)):
                return False
    return True


def _view_bits(x: Any) -> np.ndarray:
    return np.asarray(x)[..., None].view(f"u{min(x.dtype.itemsize, 8)}")
