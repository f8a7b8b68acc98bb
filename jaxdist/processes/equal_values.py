"""Compares arrays that should be the same in all processes, without sending them."""

import hashlib
from dataclasses import dataclass
from typing import Any

import jax
import numpy as np
from jax.core import Tracer

from jaxdist.errors import Refused
from jaxdist.processes import json_exchange
from jaxdist.type_aliases import PyTree
from jaxdist.utils.any_mesh import under_any_mesh
from jaxdist.utils.keys import as_numpy, is_key

SAMPLE_SIZE = 32  # This many elements of each array are compared.
# Every process gets the samples that all others take of their parts, so their number is limited.
MOST_SPLIT_ARRAYS = 16
# A larger array stays on its device, where a program has to be compiled to read its sample.
MOST_COPIED_ELEMENTS = 1 << 22
# CPUs round differently: with the same seed, the last bits of `jax.random.normal` depend on whether the CPU
# has fused multiply-add.
TOLERANCE = 1e-3
SAME_SOURCE = (
    "draw it with the same seed, as jax.random.key(0) or np.random.default_rng(0), or read it from the "
    "same file"
)
SAME_PARTS = (
    "their devices hold the same part of it, as along a model axis, so load it by its index in "
    "sharding.addressable_devices_indices_map(shape) or trainer.local_workers, and not by jax.process_index()"
)
SAME_SHAPE = "pad the examples to a length that does not depend on the rows of this process"


@dataclass(frozen=True)
class Sample:
    """Some elements of an array, or of the first part of it that this process holds.

    Attributes:
      shape: that of the whole array.
      start: the index at which the part begins; None for the whole array.
      elements: evenly spaced elements.
    """

    shape: tuple[int, ...]
    start: tuple[int, ...] | None
    elements: np.ndarray


def check_close(name: str, tree: PyTree, *, advice: str = SAME_SOURCE) -> None:
    """Compares the shapes and a sample of the arrays between the processes, which must all call this.

    An array that is whole must equal that of process 0. Of one that is split over processes, those that hold
    the same part must agree on it.

    Args:
      name: what the arrays are.
      tree: arrays, or their `Sample`s. Traced arrays and shapes are skipped.
      advice: the suggested fix for a whole array.

    Raises:
      Refused: in all processes, if an array of any process differs by more than rounding.
    """
    rank, process_count = json_exchange.rank_and_size()
    if process_count == 1:
        return

    arrays = {
        f"{name}{jax.tree_util.keystr(path)}": x
        for path, x in jax.tree_util.tree_leaves_with_path(tree)
        if not isinstance(x, Tracer | jax.ShapeDtypeStruct)
    }
    split_names = [leaf for leaf, x in arrays.items() if not is_whole(x)]
    stride = len(split_names) // MOST_SPLIT_ARRAYS + 1
    parts = {leaf: _encode(arrays[leaf]) for leaf in split_names[::stride]}
    wholes = {leaf: _encode(x) for leaf, x in arrays.items() if is_whole(x)}

    first_wholes = json_exchange.broadcast(f"numbers of {name}", wholes)
    all_parts = json_exchange.gather(f"parts of {name}", parts)
    reasons = [
        _describe_difference(leaf, (rank, wholes.get(leaf)), (0, first_wholes.get(leaf)), advice)
        for leaf in {**first_wholes, **wholes}
    ]
    for leaf, own in parts.items():
        other = _find_reference(own, [of_process.get(leaf) for of_process in all_parts])
        reasons.append(_describe_difference(leaf, (rank, own), other, SAME_PARTS))

    for reason in json_exchange.gather(f"refused {name}", next(filter(None, reasons), "")):
        if reason:
            raise Refused(reason)


def is_whole(x: Any) -> bool:
    """Whether this process holds all of an array. Its copy of a replicated one may still differ."""
    return not isinstance(x, jax.Array) or x.is_fully_addressable or x.is_fully_replicated


@under_any_mesh
def take_sample(x: Any) -> Sample:
    """The sample of an array, for which nothing is sent."""
    shape = np.shape(x)
    start = None
    if isinstance(x, jax.Array) and not x.is_fully_addressable:
        shards = {tuple(i.start or 0 for i in shard.index): shard for shard in x.addressable_shards}
        start = None if x.is_fully_replicated else min(shards)
        x = shards[min(shards)].data

    with jax.transfer_guard("allow"):
        if not isinstance(x, jax.Array) or is_key(x) or x.size <= MOST_COPIED_ELEMENTS:
            x = as_numpy(x)
        positions = np.linspace(0, x.size - 1, min(x.size, SAMPLE_SIZE)).astype(int)
        if isinstance(x, np.ndarray):
            return Sample(shape, start, x.flat[positions])
        return Sample(shape, start, np.asarray(x[np.unravel_index(positions, x.shape)]))


def _encode(x: Any) -> dict[str, Any]:
    """A sample as JSON returns it. The numbers have few digits, because they are sent to all."""
    sample = x if isinstance(x, Sample) else take_sample(x)
    return {
        "shape": [*sample.shape],
        "start": None if sample.start is None else [*sample.start],
        "numbers": [float(f"{x:.5g}") for x in np.real(sample.elements).astype(float)],
    }


def _find_reference(own: dict[str, Any], samples: list[Any]) -> tuple[int, Any]:
    """The first process that has another shape, or else the same part, with its sample."""
    return next(
        (rank, other)
        for rank, other in enumerate(samples)
        if other is None or other["shape"] != own["shape"] or other["start"] == own["start"]
    )


def _describe_difference(
    leaf: str, own: tuple[int, Any], other: tuple[int, Any], advice: str
) -> str:
    """Why the samples of two processes, each with its rank, cannot be of one array; "" if they can."""
    rank, sample = own
    other_rank, other_sample = other
    shapes = [None if x is None else x["shape"] for x in (sample, other_sample)]
    if shapes[0] != shapes[1]:
        is_batch = leaf.startswith("batch") and None not in shapes
        return (
            f"{leaf} has the shape {shapes[0]} in process {rank} and {shapes[1]} in process {other_rank}: "
            f"expected the same in every process; {SAME_SHAPE if is_batch else advice}"
        )

    difference = _find_difference(sample["numbers"], other_sample["numbers"])
    if difference is None:
        return ""
    actual, expected = difference
    scope = "every process" if sample["start"] is None else "both"
    return (
        f"{leaf} holds {actual} in process {rank} and {expected} in process {other_rank}: expected the same "
        f"in {scope}; {advice}"
    )


def digest(tree: PyTree) -> str:
    """A short hash of all names, shapes and bits.

    >>> digest({"x": np.zeros(3)}) == digest({"x": np.zeros(3)})
    True
    >>> digest({"x": np.zeros(3)}) == digest({"x": np.float64([0, 0, 1e-300])})
    False
    """
    hasher = hashlib.sha256()
    for path, leaf in jax.tree_util.tree_leaves_with_path(tree):
        x = as_numpy(leaf)
        hasher.update(f"{jax.tree_util.keystr(path)} {x.dtype} {x.shape}".encode())
        hasher.update(np.ascontiguousarray(x).reshape(-1).view(np.uint8).data)
    return hasher.hexdigest()[:12]


def _find_difference(a: list[float], b: list[float]) -> tuple[str, str] | None:
    """The first numbers of two samples that differ by more than rounding.

    >>> _find_difference([1.0, 2.0], [1.0, 2.000001]), _find_difference([1.0, 2.0], [1.0, 3.0])
    (None, ('2', '3'))
    """
    scale = np.abs(np.array(b)[np.isfinite(b)]).max(initial=0)
    matches = np.isclose(a, b, rtol=0, atol=TOLERANCE * scale, equal_nan=True)
    for x, y, is_close in zip(a, b, matches, strict=True):
        if not is_close:
            return f"{x:.4g}", f"{y:.4g}"
    return None
