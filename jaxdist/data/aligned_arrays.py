"""NumPy arrays that XLA on CPU uses where they are, in memory that is used again and again.

The system clears new memory page by page when it is first written to. For a batch of 6 MB that takes several
times as long as the copy.
"""

import weakref
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

import numpy as np

ALIGNMENT = 64  # bytes, of the arrays that XLA on CPU takes without a copy
# Memory is kept for new arrays up to so many bytes in all.
MOST_KEPT = 256 << 20
# For fewer bytes new memory costs less than finding used one.
LARGE = 1 << 18

_unused: dict[int, list[np.ndarray]] = defaultdict(list)


class _Borrowed:
    """Memory that can be used again once no array refers to it; see NumPy's `__array_interface__`."""

    def __init__(self, memory: np.ndarray, size: int) -> None:
        address = memory.ctypes.data
        start = address + -address % ALIGNMENT
        shape, data = (size,), (start, False)
        self.__array_interface__: dict[str, Any] = {
            "version": 3, "typestr": "|u1", "shape": shape, "data": data,
        }  # fmt: skip
        weakref.finalize(self, _give_back, memory).atexit = False


def _give_back(memory: np.ndarray) -> None:
    if sum(size * len(each) for size, each in [*_unused.items()]) < MOST_KEPT:
        _unused[memory.nbytes].append(memory)


def empty(shape: tuple[int, ...], dtype: np.dtype[Any]) -> np.ndarray:
    """An array with any content, like `np.empty`.

    >>> empty((2, 3), np.dtype(np.int8)).ctypes.data % ALIGNMENT
    0
    """
    size = int(np.prod(shape)) * dtype.itemsize
    try:
        memory = _unused[size + ALIGNMENT].pop()
    except IndexError:
        memory = np.empty(size + ALIGNMENT, np.uint8)
    return np.asarray(_Borrowed(memory, size)).view(dtype).reshape(shape)


def copy(x: np.ndarray) -> np.ndarray:
    """A copy; XLA on CPU uses a large one in place. It would copy any other array, four times slower."""
    if x.nbytes < LARGE:
        return x.copy()
    copied = empty(x.shape, x.dtype)
    np.copyto(copied, x)
    return copied


def constant(x: Any) -> Any:
    """The value itself, unless it is an array that somebody can change: then a copy.

    JAX may read an array after the call that was given it: it copies more than 100 KB in a thread, and XLA on
    CPU computes on aligned arrays where they are.
    """
    return copy(x) if isinstance(x, np.ndarray) and not is_constant(x) else x


def is_constant(x: np.ndarray) -> bool:
    """Whether no array can change the memory of this one.

    >>> array = np.arange(3)
    >>> view = array[:]
    >>> view.flags.writeable = False
    >>> is_constant(view)
    False
    >>> array.flags.writeable = False
    >>> is_constant(view)
    True
    """
    return not any(array.flags.writeable for array in _bases(x))


def _bases(x: np.ndarray) -> Iterator[np.ndarray]:
    """The array, that of which it is a view, and so on."""
    base: Any = x
    while isinstance(base, np.ndarray):
        yield base
        base = base.base


def freeze(x: np.ndarray) -> np.ndarray:
    """Makes an array that nobody else uses constant, so that XLA may compute on it where it is."""
    for array in _bases(x):
        array.flags.writeable = False
    return x


def take(x: np.ndarray, rows: np.ndarray) -> np.ndarray:
    """`x[rows]`, for valid rows; many bytes are put into memory that was used before."""
    if not x.flags.c_contiguous:  # of which `take` would first make a whole copy
        return x[rows]
    shape = (*rows.shape, *x.shape[1:])
    if x.dtype.hasobject or int(np.prod(shape)) * x.dtype.itemsize < LARGE:
        return x.take(rows, axis=0)
    # With the default mode, NumPy would gather into further memory first.
    return x.take(rows, axis=0, out=empty(shape, x.dtype), mode="clip")
