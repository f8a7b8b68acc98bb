"""The common part of all algorithms whose workers communicate with their neighbors on a graph."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jaxdist.algorithms.base import Algorithm, Features, MeanReadout, Resize, State, size_bytes
from jaxdist.algorithms.decentralized.push_sum_weights import quotient
from jaxdist.algorithms.decentralized.topology_checks import messages_per_step
from jaxdist.algorithms.resize_rules import AVERAGED
from jaxdist.communication import reduction
from jaxdist.simulation import waiting
from jaxdist.topology import Topology
from jaxdist.type_aliases import Params


def on_graph(
    name: str,
    topology: Topology,
    local_type: type,
    init: Callable[[Params], Any],
    update: Callable[..., Any],
    *,
    message: Callable[[Params], int] = size_bytes,
    weighted: Callable[[Any], tuple[Params, jax.Array | tuple[()]]] | None = None,
    ahead: int = 0,
    overlaps: bool = False,
    resize: Resize = AVERAGED,
    inner: optax.GradientTransformation | None = None,
) -> Algorithm:
    """Builds an algorithm whose workers share no state, and whose readout is their mean.

    Args:
      name: the name of the algorithm.
      topology: the communication graph.
      local_type: the type of a worker's state.
      init: `init(params)` -> a worker's initial state.
      update: `update(grads, local, t, *, key, value, objective)` -> a worker's state after step t; `local` is
        its state before.
      message: `message(params)` -> the bytes that a worker sends to one neighbor in a step.
      weighted: `weighted(local)` -> numerators and weight, whose quotient is the worker's parameters; an
        empty weight is 1, and the mean weight is 1. None means `local.params`.
      ahead: the exchange of step t uses round `t + ahead` of the topology.
      overlaps: whether the messages of a step do not depend on its gradient.
      resize: for `Algorithm.resize`.
      inner: the local optimizer, for `Algorithm.inner`.
    """

    def step(grads: Params, state: State, **extra_args: Any) -> State:
        return State(state.step + 1, (), update(grads, state.local, state.step, **extra_args))

    def get_numerator_and_weight(state: State) -> tuple[Params, jax.Array | tuple[()]]:
        if weighted is None:
            return state.local.params, ()
        return weighted(state.local)

    def get_numerator(state: State) -> Params:
        numerator, _ = get_numerator_and_weight(state)
        return numerator

    def readout(state: State) -> Params:
        numerator, weight = reduction.mean(get_numerator_and_weight(state))
        return quotient(numerator, weight)

    return Algorithm(
        name=name,
        init=lambda params: State(jnp.int32(0), (), init(params)),
        gradient_at=lambda state: quotient(*get_numerator_and_weight(state)),
        update=step,
        readout=MeanReadout(readout, get_numerator) if weighted else readout,
        bytes_per_step=lambda params, t: messages_per_step(topology, t + ahead) * message(params),
        synchronization=waiting.neighbors(topology, ahead=ahead, overlaps=overlaps),
        resize=resize,
        rooms=(tuple, local_type),
        inner=inner,
        features=Features(is_builtin=True),
    )
