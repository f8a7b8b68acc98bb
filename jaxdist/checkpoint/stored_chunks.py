"""Reads the arrays of a verified checkpoint one chunk at a time, so that none is ever whole in memory."""

import itertools
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import jax
import numpy as np
import tensorstore as ts

from jaxdist.checkpoint import orbax_arrays, orbax_folders
from jaxdist.processes import coordinator, host_memory


def opened(root: Path, step: int, names: Iterable[str]) -> Iterator[tuple[str, Any]]:
    """Yields each name with its array in TensorStore, which can be read until the iteration ends."""
    with orbax_folders.merged(root, step) as view:
        files = orbax_folders.files_in(view / str(step) / "state")
        for name in names:
            store = {"driver": "ocdbt", "base": files, "path": name}
            yield name, ts.open({"driver": "zarr", "kvstore": store}, read=True).result()
            host_memory.release()


def boxes(stored: Any) -> Iterator[tuple[slice, ...]]:
    """Indices that cut a stored array into parts with the shape of its chunks."""
    sizes = zip(stored.shape, stored.chunk_layout.read_chunk.shape or (), strict=True)
    parts = [[slice(i, min(i + n, size)) for i in range(0, size, n)] for size, n in sizes]
    return itertools.product(*parts)


def read_unless_held(
    held: Mapping[str, jax.Array], root: Path, step: int, targets: dict[str, Any]
) -> dict[str, Any]:
    """`orbax_arrays.read`, with the arrays of `held` in place of equal ones. All processes call it."""
    alike = [
        name
        for name, x in targets.items()
        if name in held
        and (held[name].shape, held[name].dtype) == (x.shape, x.dtype)
        and held[name].sharding.is_equivalent_to(x.sharding, x.ndim)
    ]
    equal = []
    try:
        equal = [name for name, x in opened(root, step, alike) if _has_equal_shards(held[name], x)]
    finally:  # The other processes must not wait for one that has failed to read.
        answers = coordinator.all_gather_json("equal arrays", equal)
    shared = {name: held[name] for name in equal if all(name in (names or ()) for names in answers)}
    others = {name: x for name, x in targets.items() if name not in shared}
    return shared | (orbax_arrays.read(root, step, others) if others else {})


def _has_equal_shards(array: jax.Array, stored: Any) -> bool:
    """Whether the shards of this process have the stored bits."""
    if (stored.shape, stored.dtype.name) != (array.shape, array.dtype.name):
        return False
    for shard in {str(x.index): x for x in array.addressable_shards}.values():
        part = stored[shard.index][ts.d[:].translate_to[0]]
        # On a CPU this is a view. From an accelerator only one box at a time is fetched.
        data = np.asarray(shard.data) if shard.device.platform == "cpu" else shard.data
        for box in boxes(part):
            if not np.array_equal(_bits(data[box]), _bits(part[box].read().result())):
                return False
    return True


def _bits(x: Any) -> np.ndarray:
    return np.asarray(x)[..., None].view(f"u{min(x.dtype.itemsize, 8)}")
