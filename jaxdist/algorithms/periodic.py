"""Runs a part of a step periodically or conditionally, such as an exchange between workers."""

from collections.abc import Callable
from typing import Any

import jax.numpy as jnp
from jax import lax

from jaxdist.type_aliases import PyTree


def every(period: int, steps: Any, step: Callable[[PyTree], PyTree], operands: PyTree) -> PyTree:
    """Applies `step` to `operands` if the period divides the number of `steps` taken; see `when`."""
    return step(operands) if period == 1 else when(steps % period == 0, step, operands)


def when(due: Any, step: Callable[[PyTree], PyTree], operands: PyTree) -> PyTree:
    """Returns `step(operands)` if `due`, and otherwise `operands` without copying it.

    This is a while loop of at most one iteration, because XLA updates the carry of a loop in place, but
    copies the result of `lax.cond` at every step. `jaxdist.audit` lists the collectives of `step` as those of
    a branch.

    Args:
      due: a scalar bool, the same for all workers.
      step: a function of `operands` that returns arrays of the same shapes and dtypes.
      operands: a pytree of arrays.
    """

    def once(carry: tuple[Any, PyTree]) -> tuple[Any, PyTree]:
        return jnp.bool_(False), step(carry[1])

    return lax.while_loop(lambda carry: carry[0], once, (due, operands))[1]
