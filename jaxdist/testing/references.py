"""One algorithm of each family, with a float64 NumPy reference, for `jaxdist doctor --train`.

Every worker minimizes its own quadratic, `sum(curvature * (x - target) ** 2) / 2`, whose target changes at
each step. The references share no code with the algorithms.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdist import compress, topology
from jaxdist.algorithms.asynchronous.delayed import delayed
from jaxdist.algorithms.base import Algorithm
from jaxdist.algorithms.decentralized.gossip import gossip
from jaxdist.algorithms.decentralized.push_sum import push_sum
from jaxdist.algorithms.local_updates.diloco import diloco
from jaxdist.algorithms.local_updates.federated import federated
from jaxdist.algorithms.synchronous.all_reduce import all_reduce
from jaxdist.algorithms.synchronous.sharded_all_reduce import sharded_all_reduce
from jaxdist.communication.reduction.robust import median
from jaxdist.execution.execute import execute
from jaxdist.processes.global_arrays import whole_array

Batch = dict[str, np.ndarray]
# From the step and the parameters of all workers, `[workers, SIZE]`, to their gradients.
Gradients = Callable[[int, np.ndarray], np.ndarray]

SIZE, STEPS, PERIOD, DELAY, KEPT = 32, 12, 3, 2, 8
RATE, MOMENTUM, OUTER_RATE = 0.1, 0.9, 0.7
# Float32 stays below a tenth of this. One product in bfloat16, or a lost message, is far above.
TOLERANCE = 1e-4


class Quadratics(NamedTuple):
    """The stream of the problem, for any number of workers."""

    workers: int

    def batch(self, step: int) -> Batch:
        """The curvatures and targets of all workers at a step."""
        shape, draw = (self.workers, 1, SIZE), np.random.default_rng(step)
        made = {"curvature": draw.uniform(0.5, 1, shape), "target": draw.normal(1, 1, shape)}
        return {name: x.astype(np.float32) for name, x in made.items()}

    def gradients(self, step: int, x: np.ndarray) -> np.ndarray:
        """The gradient of each worker at its own row of `x`, in float64."""
        batch = self.batch(step)
        return batch["curvature"][:, 0] * (x - batch["target"][:, 0])


def loss(x: jax.Array, batch: Any, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
    """The loss of one worker."""
    return jnp.sum(batch["curvature"] * (x[None] - batch["target"]) ** 2) / 2, {}


def _synchronous(
    gradients: Gradients, x: np.ndarray, reduce: Callable[..., Any] = np.mean
) -> np.ndarray:
    velocity = 0.0
    for step in range(STEPS):
        velocity = MOMENTUM * velocity + reduce(gradients(step, x), axis=0)
        x = x - RATE * velocity
    return x


def _local(gradients: Gradients, x: np.ndarray, rate: float, momentum: float) -> np.ndarray:
    center, velocity = x, 0.0
    for step in range(STEPS):
        x = x - RATE * gradients(step, x)
        if (step + 1) % PERIOD == 0:
            delta = center - x.mean(0)
            velocity = momentum * velocity + delta
            x = center = center - rate * (delta + momentum * velocity)
    return x


def _mixed(gradients: Gradients, x: np.ndarray, shifts: Callable[[int], list[int]]) -> np.ndarray:
    for step in range(STEPS):
        x = x - RATE * gradients(step, x)
        x = np.mean([np.roll(x, by, axis=0) for by in shifts(step)], axis=0)
    return x


def _delayed(gradients: Gradients, x: np.ndarray) -> np.ndarray:
    path = [x] * (DELAY + 1)
    for step in range(STEPS):
        path.append(path[-1] - RATE * gradients(step, path[-1 - DELAY]).mean(0))
    return path[-1 - DELAY]  # the workers hold the stale parameters


def _sparse(gradients: Gradients, x: np.ndarray) -> np.ndarray:
    residual = 0.0
    for step in range(STEPS):
        message = gradients(step, x) + residual
        least = np.sort(np.abs(message), axis=1)[:, -KEPT, None]
        residual = np.where(np.abs(message) >= least, 0, message)
        x = x - RATE * (message - residual).mean(0)
    return x


class Case(NamedTuple):
    """An algorithm and its reference.

    Attributes:
      algorithm: the algorithm.
      reference: `reference(gradients, zeros)` -> the parameters of each worker after all steps.
    """

    algorithm: Algorithm
    reference: Callable[[Gradients, np.ndarray], np.ndarray]

    def expected(self, workers: int) -> np.ndarray:
        """The parameters of each worker after all steps."""
        return self.reference(Quadratics(workers).gradients, np.zeros((workers, SIZE)))

    def error(self, workers: int) -> float:
        """Trains on all devices, and returns the largest difference from the reference."""
        trainer = execute(self.algorithm, loss, workers=workers)
        state = trainer.init(np.zeros(SIZE, np.float32))
        for step in range(STEPS):
            state, _ = trainer.step(state, Quadratics(workers).batch(step))
        return float(
            np.abs(whole_array(trainer.evaluated_at(state)) - self.expected(workers)).max()
        )


def cases(workers: int) -> dict[str, Case]:
    """The cases for at least three workers, by the name of their algorithm."""
    plain, heavy = optax.sgd(RATE), optax.sgd(RATE, momentum=MOMENTUM)
    outer = optax.sgd(OUTER_RATE, momentum=MOMENTUM, nesterov=True)
    sparse = compress.error_feedback(compress.top_k(KEPT / SIZE))
    rounds = (workers - 1).bit_length()
    return {
        "all_reduce": Case(all_reduce(heavy), _synchronous),
        "sharded_all_reduce": Case(sharded_all_reduce(heavy), _synchronous),
        "diloco": Case(
            diloco(plain, outer, period=PERIOD),
            lambda grads, x: _local(grads, x, OUTER_RATE, MOMENTUM),
        ),
        "federated": Case(
            federated(plain, local_steps=PERIOD), lambda grads, x: _local(grads, x, 1, 0)
        ),
        "gossip": Case(
            gossip(plain, topology.ring(workers)),
            lambda grads, x: _mixed(grads, x, lambda _: [-1, 0, 1]),
        ),
        "push_sum": Case(
            push_sum(plain, topology.one_peer_exponential(workers)),
            lambda grads, x: _mixed(grads, x, lambda step: [0, 2 ** (step % rounds)]),
        ),
        "delayed": Case(delayed(plain, delay=DELAY), _delayed),
        "top_k, error feedback": Case(all_reduce(plain, compressor=sparse), _sparse),
        "median": Case(
            all_reduce(heavy, reducer=median()), lambda grads, x: _synchronous(grads, x, np.median)
        ),
    }
