"""Parts of a step that run every so often, such as an exchange between workers."""

from collections.abc import Callable
from typing import Any

import jax.numpy as jnp
from jax import lax

from jaxdist.type_aliases import PyTree


def every(period: int, steps: Any, step: Callable[[PyTree], PyTree], rooms: PyTree) -> PyTree:
    """`step(rooms)` if the period divides the number of `steps` taken; see `when`."""
    return step(rooms) if period == 1 else when(steps % period == 0, step, rooms)


def when(due: Any, step: Callable[[PyTree], PyTree], rooms: PyTree) -> PyTree:
    """`step(rooms)` if `due`, else `rooms`, which stay where they are in memory.

    It is a loop of one round or none: XLA updates what a loop carries in place, and copies what a branch of
    `lax.cond` returns, at every step. `jaxdist.audit` lists what `step` sends as it lists a branch.

    Args:
      due: a scalar bool, the same for all workers.
      step: a function of `rooms` that returns arrays of the same shapes and dtypes.
      rooms: a pytree of arrays.
    """

    def once(carry: tuple[Any, PyTree]) -> tuple[Any, PyTree]:
        return jnp.bool_(False), step(carry[1])

    return lax.while_loop(lambda carry: carry[0], once, (due, rooms))[1]
