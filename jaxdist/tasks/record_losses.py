"""Marks the losses that are known to be means over records, which a private run then need not test."""

from typing import Any
from weakref import WeakSet

_MEANS: WeakSet[Any] = WeakSet()


def mark_as_mean(loss_fn: Any) -> None:
    """Declares that no record of a batch affects the loss of another."""
    _MEANS.add(loss_fn)


def is_marked_as_mean(loss_fn: Any) -> bool:
    """Whether this very function is marked. One that wraps it is not."""
    return any(loss_fn is marked for marked in _MEANS)
