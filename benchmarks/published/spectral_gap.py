"""Compares the convergence rate of `jd.gossip` with the formula of "Beyond spectral gap".

    python -m benchmarks spectral_gap

Vogels, Hendrikx and Jaggi, Beyond spectral gap: The role of the topology in decentralized learning, 2022.
The formula is from `random_isotropic_quadratics.py` in github.com/epfml/topology-in-decentralized-learning.

In each step a worker draws d from N(0, I), takes an SGD step on (d'x)^2 / 2, and averages with its neighbors.
The rate r is defined by E|x(t)|^2 = (1 - r)^t |x(0)|^2. docs/evidence/published.md has the results.
"""

import argparse
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd

WORKERS, DIMENSION, LEARNING_RATE, STEPS = 32, 48, 0.1, 100
GRAPHS = ("ring", "one_peer_exponential", "complete")


def mixing_matrix(graph: str, step: int) -> np.ndarray:
    """The authors' weights. They are not taken from `jd.topology`, which the comparison is to check."""
    shifts = {
        "ring": (-1, 0, 1),
        "one_peer_exponential": (0, 2 ** (step % int(np.log2(WORKERS)))),
        "complete": range(WORKERS),
    }[graph]
    return np.mean([np.roll(np.eye(WORKERS), shift, axis=0) for shift in shifts], axis=0)


def predicted_rate(graph: str) -> float:
    """The exact rate over `STEPS` steps, from the expected inner products of the workers' parameters."""
    zeta = DIMENSION + 2  # E|d d'x|^2 = zeta |x|^2
    factors = (1 - LEARNING_RATE) ** 2 + (zeta - 1) * LEARNING_RATE**2 * np.eye(WORKERS)
    products = np.ones((WORKERS, WORKERS))
    for step in range(STEPS):
        weights = mixing_matrix(graph, step)
        products = weights @ (factors * products) @ weights.T
    return float(1 - products.diagonal().mean() ** (1 / STEPS))


def loss(x: jax.Array, batch: Any, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
    """The sum of the losses of independent runs, which are the rows of x."""
    directions = jax.random.normal(key, x.shape, x.dtype)
    return 0.5 * jnp.sum(jnp.sum(directions * x, axis=1) ** 2), {}


def measured_rate(graph: str, *, runs: int) -> tuple[float, float]:
    """The rate of `jd.gossip`, and its standard error."""
    algorithm = jd.gossip(optax.sgd(LEARNING_RATE), getattr(jd.topology, graph)(WORKERS))
    mesh = jax.sharding.Mesh(jax.devices()[:1], ("worker",))
    trainer = jd.execute(algorithm, loss, workers=WORKERS, mesh=mesh)
    state = trainer.init(np.ones((runs, DIMENSION), np.float32))
    state, _ = trainer.steps(state, np.zeros((STEPS, WORKERS, 1), np.float32))
    squares = np.mean(np.asarray(trainer.gradient_at(state), np.float64) ** 2, axis=(0, 2))
    factor = squares.mean() ** (1 / STEPS)
    return 1 - factor, factor / STEPS * squares.std(ddof=1) / squares.mean() / runs**0.5


def main() -> None:
    """Prints both rates for each graph."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--runs", type=int, default=2000, help="independent runs of each graph")
    runs = parser.parse_args().runs
    print("| graph | formula | ours ± standard error |\n|---|---|---|")
    for graph in GRAPHS:
        rate, error = measured_rate(graph, runs=runs)
        print(f"| {graph} | {predicted_rate(graph):.4f} | {rate:.4f} ± {error:.5f} |", flush=True)


if __name__ == "__main__":
    main()
