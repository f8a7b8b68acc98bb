"""Adds the steps of a round that has not ended yet to the global model of an algorithm."""

import jax
from jax import lax

from jaxdist.algorithms.base import Algorithm, State
from jaxdist.algorithms.features.aggregates import combine_workers
from jaxdist.algorithms.features.decays import read_last_decay, scale
from jaxdist.algorithms.local_updates import privacy
from jaxdist.algorithms.local_updates.outer_step import model_delta
from jaxdist.type_aliases import Params


def add_open_round(algorithm: Algorithm, params: Params, state: State) -> Params:
    """Moves `params`, the readout of an algorithm, to the aggregate of its workers if a round is open.

    In an EMA, that aggregate replaces the global model as the newest term.
    """
    features = algorithm.features
    # The steps of private clients get their noise only at the end of the round.
    if features.round_steps == 1 or privacy.bounds(state.shared, state.local):
        return params

    weight = 1.0
    if features.decay is not None:
        weight = 1 - read_last_decay(features.decay, state.step)

    def subtract(x: jax.Array, d: jax.Array) -> jax.Array:
        return (x.astype(d.dtype) - scale(weight, d)).astype(x.dtype)

    def add_progress(params: Params) -> Params:
        return jax.tree.map(subtract, params, _aggregate_deltas(algorithm, state))

    is_open = features.is_round_open(state.step)
    return lax.cond(is_open, add_progress, lambda params: params, params)


def _aggregate_deltas(algorithm: Algorithm, state: State) -> Params:
    read_global_model = algorithm.restart_at or algorithm.readout
    delta = model_delta(read_global_model(state), algorithm.gradient_at(state))
    if algorithm.features.aggregate is not None:
        return algorithm.features.aggregate(delta, state.step)
    return combine_workers(delta, is_robust=algorithm.features.is_robust)
