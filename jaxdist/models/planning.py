"""Tells a config that a command needs only the shapes of its model."""

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar

_IS_PLANNING = ContextVar("is_planning", default=False)


def needs_weights() -> bool:
    """False while `jaxdist plan` or `jaxdist inspect` builds a config, because they use only shapes.

    With `load_pretrained(name, weights=needs_weights())`, they neither download nor read the weights.

    Example:
      >>> needs_weights()
      True
    """
    return not _IS_PLANNING.get()


@contextlib.contextmanager
def shapes_only() -> Iterator[None]:
    """A context for building an experiment that will never be trained."""
    token = _IS_PLANNING.set(True)
    try:
        yield
    finally:
        _IS_PLANNING.reset(token)
