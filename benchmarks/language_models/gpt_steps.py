"""Training steps of a language model for two workers on one device: by jaxdist, and written by hand."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax

import jaxdist as jd

PyTree = Any
LocalLoss = Callable[[PyTree, jax.Array], jax.Array]
WORKERS, PERIOD = 2, 8
RULE = optax.adamw(3e-4)
OUTER = optax.sgd(0.7, momentum=0.9, nesterov=True)


class Pair(NamedTuple):
    """An algorithm of jaxdist and its hand-written counterpart.

    Attributes:
      algorithm: jaxdist's implementation.
      init: parameters -> the state of the hand-written method.
      step: `step(state, batch)` -> the next state, and the mean loss. Leaves of `batch`: `[workers, ...]`.
      points: state -> the parameters at which the next gradients are taken: `[workers, ...]` or one copy.
    """

    algorithm: jd.Algorithm
    init: Callable[[PyTree], Any]
    step: Callable[[Any, PyTree], tuple[Any, jax.Array]]
    points: Callable[[Any], PyTree]


def loss(model: Any, params: PyTree, tokens: jax.Array) -> jax.Array:
    """The mean cross entropy of the next token; `tokens` is [batch, context + 1]."""
    logits = model.apply({"params": params}, tokens[:, :-1])
    return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:]).mean()


def all_reduce(loss: LocalLoss) -> Pair:
    """One model; the batches of both workers are one."""

    def step(state, tokens):
        params, memory = state
        value, grads = jax.value_and_grad(loss)(params, tokens.reshape(-1, tokens.shape[-1]))
        return moved(RULE, grads, memory, params), value

    return Pair(
        jd.all_reduce(RULE),
        lambda params: (params, RULE.init(params)),
        step,
        lambda state: state[0],
    )


def gossip(loss: LocalLoss) -> Pair:
    """Two models; after each step both are their mean."""

    def step(state, tokens):
        value, (params, memory) = _local_step(loss, state, tokens)
        return (jax.tree.map(lambda x: (x + x[::-1]) / 2, params), memory), value

    algorithm = jd.gossip(RULE, jd.topology.ring(WORKERS))
    return Pair(algorithm, _begun, step, lambda state: state[0])


def diloco(loss: LocalLoss) -> Pair:
    """Two models, and every eighth time an outer step along their mean displacement."""

    def step(state, tokens):
        local, outer, t = state
        value, (params, memory) = _local_step(loss, local, tokens)

        def synchronized(params, outer):
            center, outer_memory = outer
            average = jax.tree.map(lambda x: (x[0] + x[1]) / 2, params)
            outer = moved(OUTER, jax.tree.map(jnp.subtract, center, average), outer_memory, center)
            return _stacked(outer[0]), outer

        due = (t + 1) % PERIOD == 0
        params, outer = lax.cond(due, synchronized, lambda *kept: kept, params, outer)
        return ((params, memory), outer, t + 1), value

    def init(params):
        return _begun(params), (params, OUTER.init(params)), jnp.int32(0)

    return Pair(jd.diloco(RULE, OUTER, period=PERIOD), init, step, lambda state: state[0][0])


METHODS = {"all_reduce": all_reduce, "gossip": gossip, "diloco": diloco}


def moved(
    optimizer: optax.GradientTransformation, grads: PyTree, memory: PyTree, params: PyTree
) -> Any:
    """One step of an optimizer: the new parameters and its new state."""
    updates, memory = optimizer.update(grads, memory, params)
    return optax.apply_updates(params, updates), memory


def _local_step(loss: LocalLoss, state: Any, tokens: jax.Array) -> tuple[jax.Array, Any]:
    """The mean loss, and every worker's model and memory after a step with its own gradient."""
    params, memory = state
    values, grads = jax.vmap(jax.value_and_grad(loss))(params, tokens)
    return values.mean(), jax.vmap(partial(moved, RULE))(grads, memory, params)


def _stacked(tree: PyTree) -> PyTree:
    return jax.tree.map(lambda x: jnp.stack([x] * WORKERS), tree)


def _begun(params: PyTree) -> tuple[PyTree, PyTree]:
    x = _stacked(params)
    return x, jax.vmap(RULE.init)(x)
