"""Corrections of the clients' gradients, against client drift."""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from jaxdist.algorithms.base import State
from jaxdist.errors import Refused
from jaxdist.type_aliases import Params, PyTree


class FedProx(NamedTuple):
    """The correction that `fedprox` returns."""

    mu: float


class Scaffold(NamedTuple):
    """The correction that `scaffold` returns."""


def fedprox(mu: float) -> FedProx:
    """The correction of FedProx for `federated`: a proximal term of strength `mu` towards the round's start.

    Raises:
      Refused: `mu` is negative.
    """
    if not mu >= 0:
        raise Refused(f"mu={mu!r}: expected a number of at least 0; write jd.fedprox(0.01)")
    return FedProx(mu)


def scaffold() -> Scaffold:
    """The correction of SCAFFOLD for `federated`: control variates that remove the drift of each client."""
    return Scaffold()


def correct_gradient(
    correction: FedProx | Scaffold | None,
    grads: Params,
    state: State,
    *,
    local_steps: int,
    is_last: jax.Array,
    present: jax.Array,
) -> tuple[Params, PyTree, PyTree]:
    """The corrected gradient, the sum of the round's uncorrected gradients, and dc_i.

    The sum is reset after the last step of a round. dc_i is used only at that step; it is 0 for clients
    that do not take part.
    """
    if correction is None:
        return grads, (), ()

    shared = state.shared
    local = state.local
    if isinstance(correction, FedProx):
        mu = correction.mu
        direction = jax.tree.map(
            lambda g, x, z: g + mu * (x - z), grads, local.params, shared.params
        )
        return direction, (), ()

    def compute_dc_i(grad_sum: jax.Array, c_i: jax.Array) -> jax.Array:
        return jnp.where(present, grad_sum / local_steps - c_i, 0)

    direction = jax.tree.map(lambda g, c_i, c: g - c_i + c, grads, local.control, shared.control)
    grad_sum = jax.tree.map(jnp.add, local.grad_sum, grads)
    dc_i = jax.tree.map(compute_dc_i, grad_sum, local.control)
    grad_sum = jax.tree.map(lambda total: jnp.where(is_last, 0, total), grad_sum)
    return direction, grad_sum, dc_i
