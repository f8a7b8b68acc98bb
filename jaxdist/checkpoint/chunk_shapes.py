"""Cuts large arrays into chunks for Orbax, which splits an axis only into pieces of the same length.

A table whose number of rows is a prime would get a chunk for each row. A million chunks take minutes.
"""

import contextlib
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from jaxdist.utils import compat, patches

Shape = tuple[int, ...]
MAX_SHRINKAGE = 32  # Chunks that are this many times smaller than the target size are cut again.


@contextlib.contextmanager
def allow_uneven_chunks() -> Iterator[None]:
    """In this context Orbax gives large arrays few chunks, whatever their shape."""
    subchunking = compat.subchunking()
    if subchunking is None:
        yield
        return
    with patches.replaced(subchunking, "choose_chunk_shape", _choose_chunk_shape):
        yield


@patches.wrapper
def _choose_chunk_shape(
    original: Callable[..., Shape],
    global_shape: Sequence[int],
    write_shape: Sequence[int],
    dtype: Any,
    target_byte_size: int | None,
    *args: Any,
    **options: Any,
) -> Shape:
    """Returns Orbax's chunk shape for this process's shard, or a larger one if that is tiny.

    `original` is Orbax's `choose_chunk_shape`, and the remaining arguments are passed to it.
    """
    shape = original(global_shape, write_shape, dtype, target_byte_size, *args, **options)
    if target_byte_size is None:
        return shape

    chunk_bytes = math.prod(shape) * dtype.itemsize
    if chunk_bytes * MAX_SHRINKAGE >= target_byte_size:
        return shape
    return limit_chunk_shape(global_shape, write_shape, max(1, target_byte_size // dtype.itemsize))


def limit_chunk_shape(
    global_shape: Sequence[int], write_shape: Sequence[int], max_elements: int
) -> Shape:
    """A chunk shape with a bounded number of elements, cut along the first axes that are not sharded.

    A chunk that two processes write would lose the elements of one, so sharded axes stay as they are.

    >>> limit_chunk_shape([30011, 256], [30011, 256], 1_000_000)
    (3752, 256)
    >>> limit_chunk_shape([8, 30011], [1, 30011], 1000)
    (1, 969)
    """
    chunk_shape = list(write_shape)
    for axis, size in enumerate(write_shape):
        if size != global_shape[axis]:
            continue
        max_length = max(1, max_elements * size // math.prod(chunk_shape))
        if max_length < size:
            chunk_count = divide_rounding_up(size, max_length)
            chunk_shape[axis] = divide_rounding_up(size, chunk_count)
    return tuple(chunk_shape)


def divide_rounding_up(dividend: int, divisor: int) -> int:
    """The ceiling of a quotient, without the rounding errors of floats."""
    return -(-dividend // divisor)
