"""Cuts large arrays into chunks for Orbax, which splits an axis only into pieces of the same length.

A table whose number of rows is a prime would get a chunk for each row. A million chunks take minutes.
"""

import contextlib
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from jaxdist.utils import compat, patches

Shape = tuple[int, ...]
SMALL = 32  # Chunks that are this many times smaller than the wanted size are cut again.


@contextlib.contextmanager
def of_any_length() -> Iterator[None]:
    """In this context Orbax gives large arrays few chunks, whatever their shape."""
    if (subchunking := compat.subchunking()) is None:
        yield
        return
    with patches.replaced(subchunking, "choose_chunk_shape", _chosen):
        yield


@patches.wrapper
def _chosen(
    of_orbax: Callable[..., Shape],
    global_shape: Sequence[int],
    write_shape: Sequence[int],
    dtype: Any,
    target_byte_size: int | None,
    *others: Any,
    **options: Any,
) -> Shape:
    """Returns Orbax's chunk shape for this process's shard, or a larger one if that is tiny.

    `of_orbax` is Orbax's `choose_chunk_shape`, and the remaining arguments are passed to it.
    """
    most = target_byte_size
    shape = of_orbax(global_shape, write_shape, dtype, most, *others, **options)
    if most is None or math.prod(shape) * dtype.itemsize * SMALL >= most:
        return shape
    return cut(global_shape, write_shape, max(1, most // dtype.itemsize))


def cut(whole: Sequence[int], written: Sequence[int], most: int) -> Shape:
    """A chunk shape with a bounded number of elements, cut along the first axes that are not sharded.

    A chunk that two processes write would lose the elements of one, so sharded axes stay as they are.

    >>> cut([30011, 256], [30011, 256], 1_000_000), cut([8, 30011], [1, 30011], 1000)
    ((3752, 256), (1, 969))
    """
    sizes = [*written]
    for axis, size in enumerate(written):
        if size == whole[axis]:
            length = max(1, most * size // math.prod(sizes))
            sizes[axis] = -(-size // -(-size // length)) if length < size else size
    return tuple(sizes)
