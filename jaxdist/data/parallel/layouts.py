"""The arrays of a batch: their shapes, their places in a buffer, and how chunks are joined and compared."""

import math
from typing import Any

import numpy as np

from jaxdist.data.aligned_arrays import ALIGNMENT
from jaxdist.data.parallel.shared_memory import Buffer
from jaxdist.errors import Refused

Arrays = dict[str, np.ndarray]
# By name, the shape and the dtype of an array for one example.
Layout = dict[str, tuple[tuple[int, ...], np.dtype[Any]]]


def read_layout(arrays: Arrays) -> Layout:
    """The shapes and dtypes that an example has in some arrays."""
    return {name: (array.shape[1:], array.dtype) for name, array in arrays.items()}


def count_example_bytes(layout: Layout) -> int:
    """The size of one example."""
    return sum(math.prod(shape) * dtype.itemsize for shape, dtype in layout.values())


def place_arrays(layout: Layout, examples: int) -> tuple[dict[str, int], int]:
    """Returns the offset of each array of a batch, and the size of all; 0 if they cannot be shared."""
    if any(dtype.hasobject for _, dtype in layout.values()):
        return {}, 0
    offsets = {}
    size = 0
    for name, (shape, dtype) in layout.items():
        offsets[name] = size
        size += examples * math.prod(shape) * dtype.itemsize
        size += -size % ALIGNMENT
    return offsets, size


def locate_rows(layout: Layout, offsets: dict[str, int], start: int, row: int) -> dict[str, int]:
    """The place of a row of each array in the file, for a buffer that begins at `start`."""
    return {
        name: start + offsets[name] + row * math.prod(shape) * dtype.itemsize
        for name, (shape, dtype) in layout.items()
    }


def view_arrays(buffer: Buffer, layout: Layout, offsets: dict[str, int], examples: int) -> Arrays:
    """The arrays of a batch in a buffer."""
    return {
        name: np.ndarray((examples, *shape), dtype, buffer.array, offsets[name])
        for name, (shape, dtype) in layout.items()
    }


def concatenate(parts: list[Any]) -> Arrays:
    """Joins the chunks of a batch."""
    layouts = [read_layout(part) for part in parts]
    for layout in layouts:
        check_same_shapes(layouts[0], layout)
    return {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}


def check_same_shapes(first: Layout, other: Layout) -> None:
    """Rejects examples of one batch that differ in their arrays."""
    shapes = [{name: shape for name, (shape, _) in layout.items()} for layout in (first, other)]
    if shapes[0] != shapes[1]:
        raise Refused(
            f"two examples of a batch have the shapes {shapes[0]} and {shapes[1]}: expected the same; pad "
            "or crop them to one size"
        )


def are_close(first: Arrays, other: Arrays) -> bool:
    """Whether two results are equal, up to the rounding of another device or number of threads."""

    def is_close(x: np.ndarray, y: np.ndarray) -> bool:
        if x.dtype.kind in "fc":
            return np.allclose(x, y, rtol=1e-4, atol=1e-5, equal_nan=True)
        return np.array_equal(x, y)

    is_alike = read_layout(first) == read_layout(other)
    return is_alike and all(is_close(first[name], other[name]) for name in first)
