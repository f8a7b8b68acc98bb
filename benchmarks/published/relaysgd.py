"""Repeats figures 7 and 8 of the RelaySGD paper on the authors' own quadratics, at their learning rates.

    python -m benchmarks relaysgd

Vogels et al., RelaySum for Decentralized Deep Learning on Heterogeneous Data, NeurIPS 2021. The published
numbers are the outputs of two notebooks in `paper-figures/` of github.com/epfml/relaysgd.

32 workers minimize the mean of |A_i x - b_i|^2 in 10 dimensions without noise, and we count the steps until
the mean of their parameters is within 1e-6 of the minimum. The authors draw A and b with PyTorch from the
seed 0; this file draws the same numbers with NumPy. `benchmarks.relaysgd_quadratics` tunes the learning
rates on other draws instead. docs/evidence/published.md has the results.

Three details matter for these counts:

- Except for gossip, they belong to twice the learning rate that the notebooks print, because the authors'
  `tune_fastest` halves the best rate before it stores it. The notebooks then plot the errors at the printed
  rate. For `d2` and `gradient_tracking` in figure 8 with ζ² = 0, our errors after 100 steps at that rate
  equal theirs to ten digits.
- The authors' gradient tracking is `order="push_diging"`.
- `jd.d2` rejects the authors' ring, whose eigenvalue −1/3 is the limit of stability. The script moves a
  millionth of the weight to the diagonal.
"""

import argparse
from collections.abc import Iterator
from itertools import islice
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd

WORKERS, DIMENSION, TARGET = 32, 10, 1e-6
# By figure and algorithm: the heterogeneity zeta^2, the learning rate and the steps, as printed.
PUBLISHED = {
    (7, "relay"): [(0, 0.869140625, 51), (0.1, 0.869140625, 51), (10, 0.8984375, 54)],
    (7, "d2"): [(0, 0.394287109375, 18), (0.1, 0.1953125, 34), (10, 0.15625, 54)],
    (7, "gradient_tracking"): [
        (0, 0.4345703125, 10),
        (0.1, 0.019330978393554688, 301),
        (10, 0.0095367431640625, 641),
    ],
    (7, "gossip"): [(0, 1.25, 13), (0.1, 0.0103759765625, 1469), (10, 0.000762939453125, 19818)],
    (8, "relay"): [(0, 0.78125, 8), (0.01, 0.78125, 8), (0.1, 0.78125, 8)],
    (8, "d2"): [(0, 0.078125, 65), (0.01, 0.078125, 65), (0.1, 0.078125, 65)],
    (8, "gradient_tracking"): [
        (0, 0.72265625, 9),
        (0.01, 0.01781463623046875, 280),
        (0.1, 0.017242431640625, 295),
    ],
}
# Figure 8 without heterogeneity: the printed error after 100 steps.
ERRORS = {"d2": 4.819784528514719e-05, "gradient_tracking": 4.090303903591494e-07}


def torch_normals(sizes: list[int], seed: int) -> Iterator[np.ndarray]:
    """What successive calls of `torch.randn(size)` return in float64 on a CPU.

    PyTorch applies the Box-Muller transform to a Mersenne Twister. Each size must be a multiple of 16, or
    even and less than 16.
    """
    twister = np.random.RandomState(seed)
    for size in sizes:
        high, low = twister.randint(2**32, size=(size, 2), dtype=np.uint32).astype(np.int64).T
        uniform = (high % 2**21 * 2**32 + low) / 2**53
        if size < 16:
            angle, radius = uniform.reshape(-1, 2).T
        else:
            radius, angle = uniform.reshape(-1, 2, 8).swapaxes(0, 1)
        points = np.sqrt(-2 * np.log1p(-radius)) * np.exp(2j * np.pi * angle)
        yield np.stack([points.real, points.imag], axis=1).ravel()


def quadratics(zeta2: float) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """A [workers, n, n], b [workers, n] and the minimizer [n]."""
    sizes = [WORKERS * DIMENSION**2, WORKERS * DIMENSION, DIMENSION]
    matrices, offsets, minimizer = torch_normals(sizes, seed=0)
    u, _, v = np.linalg.svd(matrices.reshape(WORKERS, DIMENSION, DIMENSION))
    a = (u * np.linspace(0.5, 1.0, DIMENSION)) @ v
    b = np.einsum("wij,wj->wi", a, offsets.reshape(WORKERS, DIMENSION))
    b -= a @ np.linalg.lstsq(a.reshape(-1, DIMENSION), b.ravel(), rcond=None)[0]
    b *= np.sqrt(zeta2 * WORKERS / np.sum(np.einsum("wij,wi->wj", a, b) ** 2))
    minimizer /= np.linalg.norm(minimizer)
    return a, b + a @ minimizer, minimizer


def algorithm(figure: int, name: str) -> jd.Algorithm:
    """The algorithm on the graph of the figure. The learning rate is a factor of the loss."""
    graph = jd.topology.star(WORKERS) if figure == 8 else jd.topology.ring(WORKERS)
    if (figure, name) == (7, "relay"):
        graph = jd.topology.chain(WORKERS)
    if (figure, name) == (7, "d2"):
        # The ring has the eigenvalue -1/3, the limit of stability, which `jd.d2` rejects.
        graph = jd.topology.from_matrix(1e-6 * np.eye(WORKERS) + (1 - 1e-6) * graph.matrix(0))
    if name == "gradient_tracking":
        return jd.gradient_tracking(optax.sgd(1.0), graph, order="push_diging")
    return getattr(jd, name)(optax.sgd(1.0), graph)


def loss(x: jax.Array, batch: Any, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
    """Half of |A x - b|^2, because the authors' gradient has no factor 2, times the learning rate."""
    a, b, rate = batch
    return 0.5 * rate * jnp.sum((a @ x - b) ** 2), {}


def trainer_of(figure: int, name: str) -> jd.Trainer:
    """A trainer on one device, because the steps are too small to gain from more."""
    mesh = jax.sharding.Mesh(jax.devices()[:1], ("worker",))
    return jd.execute(algorithm(figure, name), loss, workers=WORKERS, mesh=mesh)


def errors(trainer: jd.Trainer, *, zeta2: float, rate: float) -> Iterator[float]:
    """The suboptimality of the workers' mean after 1, 2, ... steps; needs 64-bit types."""
    a, b, minimizer = quadratics(zeta2)
    state = trainer.init(np.zeros(DIMENSION))
    while True:
        state, _ = trainer.step(state, (a, b, np.full(WORKERS, rate)))
        mean = np.asarray(trainer.gradient_at(state)).mean(0)
        yield float(np.sum((a @ (mean - minimizer)) ** 2) / WORKERS)


def steps_to_target(curve: Iterator[float], *, plateau: bool) -> int | None:
    """The first step that the authors look at with an error below the target; None if there is none.

    They look at 1,000 steps that are spaced logarithmically. With `plateau`, as for gossip, the last three of
    these errors must also lie within a hundredth of the target of their mean.
    """
    most = 70_000 if plateau else 10_000
    examined, seen = set(np.geomspace(1, most, 1000).round().astype(int)), []
    for step, error in enumerate(islice(curve, most), 1):
        if step in examined:
            seen = [*seen[-2:], error]
            is_flat = np.abs(seen - np.mean(seen)).max() < TARGET / 100
            if error < TARGET and (is_flat or not plateau):
                return step
    return None


def measured_steps(figure: int, name: str) -> list[int | None]:
    """Our steps for each row of `PUBLISHED[figure, name]`."""
    trainer = trainer_of(figure, name)
    # The authors' `tune_fastest`, which tunes all but gossip, halves the best rate before it stores it.
    factor = 1 if name == "gossip" else 2
    return [
        steps_to_target(errors(trainer, zeta2=zeta2, rate=factor * rate), plateau=name == "gossip")
        for zeta2, rate, _ in PUBLISHED[figure, name]
    ]


def error_at_printed_rate(name: str, *, steps: int) -> float:
    """The error in figure 8 without heterogeneity, which the authors plot at the printed learning rate."""
    trainer = trainer_of(8, name)
    zeta2, rate, _ = PUBLISHED[8, name][0]
    return next(islice(errors(trainer, zeta2=zeta2, rate=rate), steps - 1, None))


def main() -> None:
    """Prints the published steps and ours."""
    argparse.ArgumentParser(description=__doc__.splitlines()[0]).parse_args()
    jax.config.update("jax_enable_x64", True)
    print("| figure | algorithm | zeta^2 | steps, published | ours |\n|---|---|---|---|---|")
    for (figure, name), rows in PUBLISHED.items():
        zetas, _, published = zip(*rows, strict=True)
        cells = [", ".join(map(str, x)) for x in (zetas, published, measured_steps(figure, name))]
        print(f"| {figure} | {name} | {' | '.join(cells)} |", flush=True)
    for name, published in ERRORS.items():
        ours = error_at_printed_rate(name, steps=100)
        print(
            f"figure 8, {name}, error after 100 steps: published {published:.9e}, ours {ours:.9e}"
        )


if __name__ == "__main__":
    main()
