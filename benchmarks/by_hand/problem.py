"""What every hand-written algorithm is given: a loss, its gradients, and sums over stacked workers."""

from collections.abc import Callable
from functools import reduce
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd

PyTree = Any
WORKERS = 4
RULE = optax.sgd(0.05, momentum=0.9)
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


def parameters(width: int) -> PyTree:
    """Four square matrices and their biases, drawn from a fixed seed."""
    draw = np.random.default_rng(0).normal
    weights = {f"w{i}": jnp.float32(draw(0, width**-0.5, (width, width))) for i in range(4)}
    return {**weights, "b": jnp.float32(draw(0, 0.1, (4, width)))}


def examples(width: int, steps: int) -> tuple[np.ndarray, np.ndarray]:
    """An input and a target for each worker at each step, `[steps, workers, width]`."""
    draw = np.random.default_rng(1)
    x, y = draw.normal(size=(2, steps, WORKERS, width)).astype(np.float32)
    return x * np.float32(width**-0.5), y


def loss(params: PyTree, batch: PyTree, key: Any) -> tuple[jax.Array, dict[str, Any]]:
    """Four linear regressions: the cheapest loss whose gradient differs in every entry."""
    x, y = batch
    errors = [params[f"w{i}"] @ x + params["b"][i] - y for i in range(4)]
    return 0.5 * reduce(jnp.add, map(jnp.vdot, errors, errors)), {}


def gradients(params: PyTree, batch: PyTree) -> tuple[jax.Array, PyTree]:
    """The mean loss, and the gradient of each worker at its parameters, all `[workers, ...]`."""
    (losses, _), grads = jax.vmap(jax.value_and_grad(loss, has_aux=True), (0, 0, None))(
        params, batch, None
    )
    return losses.mean(), grads


def gradients_at(params: PyTree, batch: PyTree) -> tuple[jax.Array, PyTree]:
    """The mean loss, and the gradient of each worker at common parameters."""
    (losses, _), grads = jax.vmap(jax.value_and_grad(loss, has_aux=True), (None, 0, None))(
        params, batch, None
    )
    return losses.mean(), grads


def mean_gradient(params: PyTree, batch: PyTree) -> tuple[jax.Array, PyTree]:
    """The mean loss of all workers at common parameters, and its gradient."""

    def mean_loss(params: PyTree) -> jax.Array:
        return jax.vmap(loss, (None, 0, None))(params, batch, None)[0].mean()

    return jax.value_and_grad(mean_loss)(params)


def stacked(tree: PyTree) -> PyTree:
    """The same arrays for every worker, `[workers, ...]`."""
    return jax.tree.map(lambda x: jnp.stack([x] * WORKERS), tree)


def mean(tree: PyTree) -> PyTree:
    """The mean over the workers. XLA on CPU is slow at reducing a leading axis, so the rows are added."""
    return jax.tree.map(lambda x: reduce(jnp.add, [x[i] for i in range(WORKERS)]) / WORKERS, tree)


def ring(tree: PyTree) -> PyTree:
    """The mean of every worker and its two neighbors on a ring."""
    return jax.tree.map(lambda x: (x + jnp.roll(x, 1, 0) + jnp.roll(x, -1, 0)) / 3, tree)


def moved(rule: optax.GradientTransformation, grads: PyTree, memory: PyTree, params: PyTree) -> Any:
    """One step of an optimizer: the new parameters and its new state."""
    updates, memory = rule.update(grads, memory, params)
    return optax.apply_updates(params, updates), memory


def each_moved(grads: PyTree, memory: PyTree, params: PyTree) -> Any:
    """One step of `RULE` on every worker."""
    return jax.vmap(lambda *given: moved(RULE, *given))(grads, memory, params)


def begun(params: PyTree) -> tuple[PyTree, PyTree]:
    """The parameters of all workers, and the state of `RULE` for each."""
    x = stacked(params)
    return x, jax.vmap(RULE.init)(x)


def minus(a: PyTree, b: PyTree) -> PyTree:
    """The difference of two pytrees."""
    return jax.tree.map(jnp.subtract, a, b)


def plus(a: PyTree, b: PyTree) -> PyTree:
    """The sum of two pytrees."""
    return jax.tree.map(jnp.add, a, b)
