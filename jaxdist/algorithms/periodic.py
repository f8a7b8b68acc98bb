"""Runs a part of a step periodically or conditionally, such as an exchange between workers."""

from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax import lax

from jaxdist.adapter.flat_trees import flatten_if_nnx, unflatten_if_flat
from jaxdist.type_aliases import PyTree


def every(
    period: int, steps: jax.Array, step: Callable[[PyTree], PyTree], operands: PyTree
) -> PyTree:
    """Applies `step` to `operands` if the period divides the number of `steps` taken; see `when`."""
    if period == 1:
        return step(operands)
    return when(steps % period == 0, step, operands)


def when(due: jax.Array, step: Callable[[PyTree], PyTree], operands: PyTree) -> PyTree:
    """Returns `step(operands)` if `due`, and otherwise `operands` without copying it.

    This is a while loop of at most one iteration, because XLA updates the carry of a loop in place, but
    copies the result of `lax.cond` at every step. `jaxdist.audit` lists the collectives of `step` as those of
    a branch.

    Args:
      due: a scalar bool, the same for all workers.
      step: a function of `operands` that returns arrays of the same shapes and dtypes.
      operands: a pytree of arrays.
    """

    def is_due(carry: tuple[jax.Array, PyTree]) -> jax.Array:
        due, _ = carry
        return due

    def run_once(carry: tuple[jax.Array, PyTree]) -> tuple[jax.Array, PyTree]:
        _, operands = carry
        return jnp.bool_(False), flatten_if_nnx(step(unflatten_if_flat(operands)))

    _, result = lax.while_loop(is_due, run_once, (due, flatten_if_nnx(operands)))
    return unflatten_if_flat(result)
