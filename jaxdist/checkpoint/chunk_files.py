"""Finds the files that hold the chunks of a checkpoint's arrays, and the chunks that a process needs."""

import itertools
import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import tensorstore as ts

from jaxdist.checkpoint.chunk_shapes import divide_rounding_up
from jaxdist.checkpoint.orbax_folders import make_store_spec


def locate_chunks(state_folder: Path) -> dict[str, str]:
    """Maps each stored chunk to the relative path of its file, or to "" if the index holds it inline.

    Args:
      state_folder: a folder with the index of all arrays; the parts with their data may be missing.

    Raises:
      ValueError: raised by TensorStore if a part of the index is missing.
    """
    base = ts.KvStore.open(make_store_spec(state_folder)).result()
    root = ts.ocdbt.dump(base).result()["versions"][-1]["root"]
    if "location" not in root:
        return {}
    return dict(_walk_index(base, root["location"], prefix=b""))


def find_needed_chunks(state_folder: Path, targets: Mapping[str, jax.ShapeDtypeStruct]) -> set[str]:
    """The chunks that overlap the shards of this process.

    Args:
      state_folder: see `locate_chunks`.
      targets: shape and sharding of each array, by its name in the index.

    Raises:
      ValueError: see `locate_chunks`.
    """
    store = ts.KvStore.open({"driver": "ocdbt", "base": make_store_spec(state_folder)}).result()
    names: set[str] = set()
    for name, target in targets.items():
        chunk_shape = json.loads(store.read(f"{name}/.zarray").result().value)["chunks"]
        names |= {f"{name}/{chunk}" for chunk in _list_local_chunks(chunk_shape, target)}
    return names


def _walk_index(base: ts.KvStore, node: str, prefix: bytes) -> Iterator[tuple[str, str]]:
    for entry in ts.ocdbt.dump(base, node=node).result()["entries"]:
        if "location" in entry:
            yield from _walk_index(base, entry["location"], prefix + entry["subtree_common_prefix"])
        else:
            chunk_name = (prefix + entry["key"]).decode()
            yield chunk_name, _parse_file_path(entry.get("indirect_value", ""))


def _parse_file_path(reference: str) -> str:
    """The path in a reference `value:STORE:FILE:OFFSET:LENGTH`.

    >>> _parse_file_path("value:ocdbt.process_1/:d/60862d:0:3697241")
    'ocdbt.process_1/d/60862d'
    """
    return "".join(reference.split(":")[1:3])


def _list_local_chunks(chunk_shape: Sequence[int], target: jax.ShapeDtypeStruct) -> Iterator[str]:
    """The names of the chunks that overlap the shards of this process, such as `1.0`."""
    sharding: Any = target.sharding
    shard_bounds = set()  # Replicas have the same bounds.
    for index in sharding.addressable_devices_indices_map(target.shape).values():
        axes = zip(index, target.shape, strict=True)
        shard_bounds.add(tuple(axis_slice.indices(size)[:2] for axis_slice, size in axes))

    for bounds in shard_bounds:
        chunk_ranges = [
            range(start // length, divide_rounding_up(stop, length))
            for (start, stop), length in zip(bounds, chunk_shape, strict=True)
        ]
        for coordinates in itertools.product(*chunk_ranges):
            yield ".".join(map(str, coordinates)) or "0"  # A scalar has no coordinates.
