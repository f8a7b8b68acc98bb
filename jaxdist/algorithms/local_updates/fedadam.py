"""FedAdam, the server optimizer for `federated` from Reddi et al., Adaptive Federated Optimization."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jaxdist.type_aliases import Params, Schedule


class Moments(NamedTuple):
    """The moving averages m and v, like the parameters."""

    mu: Params
    nu: Params


def fedadam(
    learning_rate: float | Schedule,
    *,
    b1: float = 0.9,
    b2: float = 0.99,
    eps: float = 1e-3,
    initial_accumulator_value: float = 0.0,
) -> optax.GradientTransformation:
    """The server optimizer of FedAdam, for the second argument of `federated`.

    With d the mean model delta of a round, whose negative the paper calls Δ, and eps its τ,

        m <- b1 m + (1 - b1) d;   v <- b2 v + (1 - b2) d²;   z <- z - learning_rate m / (sqrt(v) + eps)

    `optax.adam` applies a bias correction to m and v, which FedAdam does not. So in the first hundred rounds
    it takes other steps: down to half as long where d is large, and up to ten times as long where d is small
    compared with eps.

    Args:
      learning_rate: a number or a schedule, which counts rounds.
      b1: the decay of m.
      b2: the decay of v.
      eps: the larger it is, the less the steps adapt to each parameter.
      initial_accumulator_value: v before the first round. The analysis in the paper asks for eps² or more.

    Example:
      >>> import jaxdist as jd
      >>> jd.federated(optax.sgd(0.1), jd.fedadam(0.01), local_steps=20)
      Algorithm('federated', shared: params, outer, control, ...)

    References:
      Reddi et al., Adaptive Federated Optimization, ICLR 2021. arXiv:2003.00295
    """

    def init(params: Params) -> Moments:
        nu = jax.tree.map(lambda x: jnp.full_like(x, initial_accumulator_value), params)
        return Moments(optax.tree.zeros_like(params), nu)

    def update(updates: Params, state: Any, params: Params | None = None) -> tuple[Params, Moments]:
        mu = jax.tree.map(lambda m, d: b1 * m + (1 - b1) * d, state.mu, updates)
        nu = jax.tree.map(lambda v, d: b2 * v + (1 - b2) * d * d, state.nu, updates)
        steps = jax.tree.map(lambda m, v: m / (jnp.sqrt(v) + eps), mu, nu)
        return steps, Moments(mu, nu)

    scale_by_moments = optax.GradientTransformation(init, update)
    return optax.chain(scale_by_moments, optax.scale_by_learning_rate(learning_rate))
