"""Remembers the shapes of the batches of each stream, so that a trainer can tell which axes they have.

An array does not say whether its first axis counts workers or examples, and a loss often runs on either.
Shapes survive what a loop does on the way to its step, such as scaling a batch or putting it on devices.
"""

import functools
import threading
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple, cast

import jax
import numpy as np

from jaxdist.type_aliases import PyTree

Shape = tuple[int, ...]


class Served(NamedTuple):
    """The first batch that a stream has returned.

    Attributes:
      shapes: those of its arrays.
      has_workers: whether they begin with an axis of workers.
      holders: the stream and these arrays. A list of batches may outlive its stream.
    """

    shapes: list[Shape]
    has_workers: bool
    holders: list[weakref.ref[Any]]


_noted_streams = weakref.WeakSet[Any]()
_served: list[Served] = []
_lock = threading.Lock()  # Batches are prefetched in threads.


def note_batch(stream: Any, batch: PyTree, *, leading: int = 0) -> None:
    """Notes a batch of a stream, whose leaves have `leading` axes of steps."""
    if stream in _noted_streams:
        return
    arrays = [x for x in jax.tree.leaves(batch) if isinstance(x, np.ndarray)]
    holders = [weakref.ref(x) for x in (stream, *arrays)]
    with _lock:
        _forget_unheld()
        _noted_streams.add(stream)
        _served.append(Served(_list_shapes(batch, leading), stream.workers is not None, holders))


def _forget_unheld() -> None:
    _served[:] = [x for x in _served if any(holder() is not None for holder in x.holders)]


def notes_batches[Method: Callable[..., Any]](method: Method) -> Method:
    """Decorates the method `batch` of a stream."""

    @functools.wraps(method)
    def read_batch(stream: Any, *args: Any, **options: Any) -> PyTree:
        batch = method(stream, *args, **options)
        note_batch(stream, batch)
        return batch

    return cast(Method, read_batch)


def is_from_workers_stream(batch: PyTree, *, leading: int) -> bool:
    """Whether all arrays begin with the workers and examples of a stream, and the deepest has its rank."""
    shapes = _list_shapes(batch, leading)
    for served in _list_served(has_workers=True):
        deepest = max(served, key=len)
        has_same_rank = max(map(len, shapes), default=0) == len(deepest) > 1
        if has_same_rank and all(shape[:2] == deepest[:2] for shape in shapes if len(shape) > 1):
            return all(shape[0] == deepest[0] for shape in shapes)
    return False


def is_from_global_stream(batch: PyTree, *, leading: int) -> bool:
    """Whether all arrays have shapes that a stream of global batches has given its own."""
    shapes = {*_list_shapes(batch, leading)}
    return bool(shapes) and any(shapes <= {*x} for x in _list_served(has_workers=False))


def _list_served(*, has_workers: bool) -> list[list[Shape]]:
    with _lock:
        _forget_unheld()
        return [x.shapes for x in _served if x.has_workers == has_workers and x.shapes]


def _list_shapes(batch: PyTree, leading: int) -> list[Shape]:
    shapes = [np.shape(x)[leading:] for x in jax.tree.leaves(batch)]
    return [shape for shape in shapes if shape]
