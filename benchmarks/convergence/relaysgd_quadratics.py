"""Reproduces RelaySGD's comparison on random quadratics (Vogels et al., NeurIPS 2021, figure 7).

32 workers, 10 dimensions, f(x) = mean over i of |A_i x - b_i|^2, A_i with singular values from 0.5 to 1,
no noise: how many steps with the best step size until f(mean x) - f* is below 1e-6, for data that differ
by zeta^2 = mean |A_i' (A_i x* - b_i)|^2. The published numbers are the outputs that the authors' notebook
`appendix_figure_7_heterogeneity.ipynb` (github.com/epfml/relaysgd) prints. Their rules are kept: a step
size is no good if the error rises while it is above 1e-6; gossip must stand still there (three points in
a row within 1e-8 of their mean), for the others the first step below counts.

The instances are our own draws: the authors' came out of another generator, so that equal numbers are not
to be expected, only alike ones; several seeds show how far draws differ. Ring weights are 1/3, for D2 a
little less. Step sizes are a grid of factors 2^(1/2), refined around the best; theirs a bisection.

    python -m benchmarks relaysgd_quadratics

docs/evidence/published.md has the results, and those on the authors' own draw.

On non-IID data, gossip stops at a residual error that grows with the learning rate, so a draw with a larger
residual needs a smaller rate and more steps.
"""

import argparse
import json
import os
from pathlib import Path
from typing import Any

os.environ.setdefault("JAX_PLATFORMS", "cpu")

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd

WORKERS, DIMENSION, TARGET = 32, 10, 1e-6
ZETAS = (0.0, 0.1, 10.0)
# Steps to 1e-6 as the authors' notebook prints them, for the three values of zeta^2.
PUBLISHED = {
    "gossip": (13, 1469, 19818),
    "d2": (18, 34, 54),
    "gradient_tracking": (10, 301, 641),
    "relay": (51, 51, 54),
}


def method(name: str) -> jd.Algorithm:
    """One of the four, on the graph of the paper; its step size stands in the loss."""
    ring, rule = jd.topology.ring(WORKERS), optax.sgd(1.0)
    # A third for oneself and each neighbor has -1/3 itself for an eigenvalue: a little less for D2.
    lazy = jd.topology.from_matrix(0.03 * np.eye(WORKERS) + 0.97 * ring.matrix(0))
    return {
        "gossip": lambda: jd.gossip(rule, ring),
        "d2": lambda: jd.d2(rule, lazy),
        "gradient_tracking": lambda: jd.gradient_tracking(rule, ring),
        "relay": lambda: jd.relay(rule, jd.topology.chain(WORKERS)),
    }[name]()


def quadratics(zeta2: float, seed: int) -> tuple[np.ndarray, np.ndarray]:
    """A [W, n, n] and b [W, n] with the heterogeneity asked for and the minimizer at distance 1."""
    draw = np.random.default_rng(seed)
    u, _, v = np.linalg.svd(draw.normal(size=(WORKERS, DIMENSION, DIMENSION)))
    a = np.einsum("wij,j,wjk->wik", u, np.linspace(0.5, 1.0, DIMENSION), v)
    b = np.einsum("wij,wj->wi", a, draw.normal(size=(WORKERS, DIMENSION)))
    stacked = a.reshape(-1, DIMENSION)
    b -= a @ np.linalg.lstsq(stacked, b.ravel(), rcond=None)[0]
    pulls = np.einsum("wij,wi->wj", a, b)  # linear in b: one scale gives the zeta^2 asked for
    b *= np.sqrt(zeta2 / (pulls**2).sum(1).mean())
    optimum = draw.normal(size=DIMENSION)
    return a, b + a @ (optimum / np.linalg.norm(optimum))


def loss(x: jax.Array, batch: Any, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
    """Half of |A x - b|^2 (the authors' gradient has no factor 2) times the step size."""
    a, b, rate = batch
    return 0.5 * rate * jnp.sum((a @ x - b) ** 2), {}


def steps_to_target(trainer: Any, rate: float, data: Any, *, stands: bool, most: int, chunk: int):
    """Steps until the suboptimality of the mean is below the target, as the authors count them."""
    a, b = data
    stacked, flat = a.reshape(-1, DIMENSION), b.ravel()
    best = np.linalg.lstsq(stacked, flat, rcond=None)[0]
    least = ((stacked @ best - flat) ** 2).sum() / WORKERS
    state, errors = trainer.init(jnp.zeros(DIMENSION)), [(flat @ flat) / WORKERS - least]
    batches = [np.broadcast_to(x, (chunk, *x.shape)) for x in (a, b, np.full(WORKERS, rate))]
    for done in range(chunk, most + 1, chunk):
        state, _ = trainer.steps(state, batches)
        x = np.asarray(trainer.gradient_at(state)).mean(0)
        errors.append(((stacked @ x - flat) ** 2).sum() / WORKERS - least)
        if not errors[-1] < TARGET and not errors[-1] <= errors[-2]:
            return None
        still = np.ptp(errors[-3:]) < TARGET / 100
        if errors[-1] < TARGET and (still or not stands):
            return done
        if still:
            return None
    return None


def tuned(name: str, zeta2: float, seed: int) -> tuple[int, float]:
    """The fewest steps and the step size that needs them."""
    published, data = PUBLISHED[name][ZETAS.index(zeta2)], quadratics(zeta2, seed)
    chunk, steps_by_rate = max(1, published // 100), {}
    trainer = jd.execute(method(name), loss, workers=WORKERS)

    def at(rate: float) -> bool:
        most = min([20 * published + 50, *steps_by_rate.values()])
        options = dict(stands=name == "gossip", most=most, chunk=chunk)
        steps = steps_to_target(trainer, rate, data, **options)
        if steps is not None:
            steps_by_rate[rate] = steps
        return steps is not None

    for halves in range(36):
        if not at(12.0 * 2 ** (-halves / 2)) and steps_by_rate:
            break
    for finer in (0.25, 0.125, 0.0625):
        best = min(steps_by_rate, key=lambda rate: steps_by_rate[rate])
        for rate in (best * 2**finer, best * 2**-finer):
            at(rate)
    best = min(steps_by_rate, key=lambda rate: steps_by_rate[rate])
    return steps_by_rate[best], best


def main() -> None:
    """Tunes all algorithms, prints the two tables side by side, writes JSON."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--methods", nargs="+", choices=PUBLISHED, default=list(PUBLISHED))
    parser.add_argument("--zetas", nargs="+", type=float, choices=ZETAS, default=list(ZETAS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--output", type=Path, help="write all rows as JSON")
    given = parser.parse_args()
    jax.config.update("jax_enable_x64", True)
    jax.config.update("jax_num_cpu_devices", 1)
    print("| method | zeta^2 | steps, published | steps, ours | median / published | step size |")
    print("|---|---|---|---|---|---|")
    rows = []
    for name in given.methods:
        for zeta2 in given.zetas:
            published = PUBLISHED[name][ZETAS.index(zeta2)]
            tunings = [tuned(name, zeta2, seed) for seed in given.seeds]
            ours, rates = zip(*tunings, strict=True)
            rows.append(dict(method=name, zeta2=zeta2, published=published, ours=ours, rates=rates))
            cells = [name, f"{zeta2:g}", published, ", ".join(map(str, ours))]
            cells += [f"{np.median(ours) / published:.2f}", ", ".join(f"{r:.3g}" for r in rates)]
            print("| " + " | ".join(map(str, cells)) + " |", flush=True)
    if given.output:
        given.output.write_text(json.dumps(rows, indent=1) + "\n")


if __name__ == "__main__":
    main()
