"""Lets the executor skip the step of a worker's own optimizer, wherever an algorithm takes it."""

import contextlib
import contextvars
from collections.abc import Iterator

import jax
import optax

from jaxdist.type_aliases import PyTree

_is_skipped = contextvars.ContextVar[jax.Array | None]("is_skipped", default=None)


@contextlib.contextmanager
def skip_local_updates(is_skipped: jax.Array) -> Iterator[None]:
    """Traces a block in which the optimizers of a worker's own loss do nothing if its flag is true."""
    token = _is_skipped.set(is_skipped)
    try:
        yield
    finally:
        _is_skipped.reset(token)


def drop_skipped_update(
    updates: PyTree, new_state: PyTree, old_state: PyTree
) -> tuple[PyTree, PyTree]:
    """The result of a local optimizer, or zeros and its old state if the step is skipped."""
    is_skipped = _is_skipped.get()
    if is_skipped is None:
        return updates, new_state
    zeros = optax.tree.zeros_like(updates)
    return optax.tree.where(is_skipped, (zeros, old_state), (updates, new_state))
