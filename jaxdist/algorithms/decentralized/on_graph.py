"""The common part of all algorithms whose workers communicate with their neighbors on a graph."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jaxdist.algorithms.base import Algorithm, MeanReadout, Resize, State, size_bytes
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
    local: type,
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
      local: the type of a worker's state.
      init: `init(params)` -> a worker's initial state.
      update: `update(grads, kept, t, *, key, value, objective)` -> a worker's state after step t; `kept` is
        its state before.
      message: `message(params)` -> the bytes that a worker sends to one neighbor in a step.
      weighted: `weighted(kept)` -> numerators and weight, whose quotient is the worker's parameters; an empty
        weight is 1, and the mean weight is 1. None means `kept.params`.
      ahead: the exchange of step t uses round `t + ahead` of the topology.
      overlaps: whether the messages of a step do not depend on its gradient.
      resize: for `Algorithm.resize`.
      inner: the local optimizer, for `Algorithm.inner`.
    """

    def step(grads: Params, state: State, **given: Any) -> State:
        return State(state.step + 1, (), update(grads, state.local, state.step, **given))

    def held(state: State) -> tuple[Params, Any]:
        return weighted(state.local) if weighted else (state.local.params, ())

    def readout(state: State) -> Params:
        return quotient(*reduction.mean(held(state)))

    return Algorithm(
        name=name,
        init=lambda params: State(jnp.int32(0), (), init(params)),
        gradient_at=lambda state: quotient(*held(state)),
        update=step,
        readout=MeanReadout(readout, lambda state: held(state)[0]) if weighted else readout,
        bytes_per_step=lambda params, t: messages_per_step(topology, t + ahead) * message(params),
        synchronization=waiting.neighbors(topology, ahead=ahead, overlaps=overlaps),
        resize=resize,
        rooms=(tuple, local),
        inner=inner,
    )
