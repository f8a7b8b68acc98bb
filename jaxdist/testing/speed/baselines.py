"""Training steps in plain JAX, whose collectives `jax.jit` derives from the shardings of their arguments."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax

from jaxdist import topology
from jaxdist.algorithms.base import Algorithm
from jaxdist.algorithms.decentralized.gossip import gossip
from jaxdist.algorithms.local_updates.diloco import diloco
from jaxdist.algorithms.synchronous.all_reduce import all_reduce
from jaxdist.type_aliases import PyTree

MeanLoss = Callable[[PyTree, PyTree], jax.Array]
PERIOD = 8
INNER = optax.adamw(3e-4)
OUTER = optax.sgd(0.7, momentum=0.9, nesterov=True)


class Replica(NamedTuple):
    """Parameters with the state of their optimizer."""

    params: PyTree
    optimizer_state: PyTree


class State(NamedTuple):
    """The replica of all workers, and their own ones with leaves `[workers, ...]`. Either may be None."""

    shared: Any = None
    local: Any = None
    step: Any = None


class Baseline(NamedTuple):
    """A hand-written counterpart of an algorithm.

    Attributes:
      algorithm: jaxdist's implementation.
      init: `init(params)` returns the first state.
      step: `step(state, batch)` returns the next state and the mean loss. Batches are `[workers, ...]`.
    """

    algorithm: Algorithm
    init: Callable[[PyTree], State]
    step: Callable[[State, PyTree], tuple[State, jax.Array]]


def make_all_reduce(loss_fn: MeanLoss, workers: int) -> Baseline:
    """One model trains on the examples of all workers."""

    def step(state: State, batch: PyTree) -> tuple[State, jax.Array]:
        examples = jax.tree.map(lambda x: lax.collapse(x, 0, 2), batch)
        shared, loss = _descend(loss_fn, state.shared, examples)
        return State(shared), loss

    return Baseline(all_reduce(INNER), lambda x: State(Replica(x, INNER.init(x))), step)


def make_gossip(loss_fn: MeanLoss, workers: int) -> Baseline:
    """After each step, a worker averages its model with those of its neighbors on a ring."""

    def mix(x: jax.Array) -> jax.Array:
        if workers == 2:
            return (x + jnp.roll(x, 1, 0)) / 2
        return (x + jnp.roll(x, 1, 0) + jnp.roll(x, -1, 0)) / 3

    def step(state: State, batch: PyTree) -> tuple[State, jax.Array]:
        local, losses = jax.vmap(partial(_descend, loss_fn))(state.local, batch)
        return State(local=local._replace(params=jax.tree.map(mix, local.params))), losses.mean()

    def init(params: PyTree) -> State:
        return State(local=_stack(Replica(params, INNER.init(params)), workers))

    return Baseline(gossip(INNER, topology.ring(workers)), init, step)


def make_diloco(loss_fn: MeanLoss, workers: int) -> Baseline:
    """After each period of local steps, an outer step follows the mean pseudo-gradient."""

    def synchronize(shared: Replica, params: PyTree) -> tuple[Replica, PyTree]:
        delta = jax.tree.map(lambda start, x: start - x.mean(0), shared.params, params)
        shared = _apply(OUTER, shared, delta)
        return shared, _stack(shared.params, workers)

    def step(state: State, batch: PyTree) -> tuple[State, jax.Array]:
        local, losses = jax.vmap(partial(_descend, loss_fn))(state.local, batch)
        is_due = (state.step + 1) % PERIOD == 0
        shared, params = lax.cond(is_due, synchronize, lambda *x: x, state.shared, local.params)
        return State(shared, local._replace(params=params), state.step + 1), losses.mean()

    def init(params: PyTree) -> State:
        local = _stack(Replica(params, INNER.init(params)), workers)
        return State(Replica(params, OUTER.init(params)), local, jnp.int32(0))

    return Baseline(diloco(INNER, OUTER, period=PERIOD), init, step)


BASELINES = {"all_reduce": make_all_reduce, "gossip": make_gossip, "diloco": make_diloco}


def _descend(loss_fn: MeanLoss, replica: Replica, examples: PyTree) -> tuple[Replica, jax.Array]:
    loss, gradients = jax.value_and_grad(loss_fn)(replica.params, examples)
    return _apply(INNER, replica, gradients), loss


def _apply(optimizer: optax.GradientTransformation, replica: Replica, gradients: PyTree) -> Replica:
    updates, optimizer_state = optimizer.update(gradients, replica.optimizer_state, replica.params)
    return Replica(optax.apply_updates(replica.params, updates), optimizer_state)


def _stack(tree: PyTree, workers: int) -> PyTree:
    return jax.tree.map(lambda x: jnp.broadcast_to(x, (workers, *x.shape)), tree)
