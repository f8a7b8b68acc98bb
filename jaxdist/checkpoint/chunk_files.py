"""Finds the files that hold the chunks of a checkpoint's arrays, and the chunks that a process needs."""

import itertools
import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import tensorstore as ts

from jaxdist.checkpoint.orbax_folders import files_in


def stored(state: Path) -> dict[str, str]:
    """Maps each stored chunk to its file, relative to `state`, or to "" if the index holds it inline.

    Args:
      state: a folder with the index of all arrays; the parts with their data may be missing.

    Raises:
      ValueError: raised by TensorStore if a part of the index is missing.
    """
    base = ts.KvStore.open(files_in(state)).result()
    root = ts.ocdbt.dump(base).result()["versions"][-1]["root"]
    return dict(_entries(base, root["location"], b"")) if "location" in root else {}


def needed(state: Path, targets: Mapping[str, jax.ShapeDtypeStruct]) -> set[str]:
    """The chunks that overlap the shards of this process.

    Args:
      state: see `stored`.
      targets: shape and sharding of each array, by its name in the index.

    Raises:
      ValueError: see `stored`.
    """
    store = ts.KvStore.open({"driver": "ocdbt", "base": files_in(state)}).result()
    names: set[str] = set()
    for name, target in targets.items():
        sizes = json.loads(store.read(f"{name}/.zarray").result().value)["chunks"]
        names |= {f"{name}/{chunk}" for chunk in _chunks(sizes, target)}
    return names


def _entries(base: ts.KvStore, node: str, prefix: bytes) -> Iterator[tuple[str, str]]:
    for entry in ts.ocdbt.dump(base, node=node).result()["entries"]:
        if "location" in entry:
            yield from _entries(base, entry["location"], prefix + entry["subtree_common_prefix"])
        else:
            yield (prefix + entry["key"]).decode(), _file(entry.get("indirect_value", ""))


def _file(place: str) -> str:
    """The path in a reference `value:STORE:FILE:OFFSET:LENGTH`.

    >>> _file("value:ocdbt.process_1/:d/60862d:0:3697241")
    'ocdbt.process_1/d/60862d'
    """
    return "".join(place.split(":")[1:3])


def _chunks(sizes: Sequence[int], target: jax.ShapeDtypeStruct) -> Iterator[str]:
    """The names of the chunks that overlap the shards of this process, such as `1.0`."""
    sharding: Any = target.sharding
    boxes = sharding.addressable_devices_indices_map(target.shape).values()
    for box in {
        tuple(part.indices(size)[:2] for part, size in zip(index, target.shape, strict=True))
        for index in boxes
    }:
        ranges = [
            range(begin // size, -(-end // size))
            for (begin, end), size in zip(box, sizes, strict=True)
        ]
        for place in itertools.product(*ranges):
            yield ".".join(map(str, place)) or "0"
