"""Measures strong and weak scaling with 1 to 256 workers, and the critical batch size.

    python configs/studies/scaling.py --picture scaling.png

Weak scaling gives every worker the same number of images, so the total batch grows with the workers. Strong
scaling splits one total batch over them. An MLP on scikit-learn's digits, split at random; nothing is
downloaded. Every algorithm trains with six learning rates and three seeds in one program until all seeds of
one rate have the test accuracy, and that rate counts.

McCandlish et al., An Empirical Model of Large-Batch Training, 2018 (arXiv:1812.06162), predict the steps for
a batch size B: S(B) = S_min (1 + B_crit / B). They estimate B_crit by the noise scale of the gradients.
"""

from collections.abc import Callable
from functools import partial
from pathlib import Path

import jax
import numpy as np
import optax
import tyro
from heterogeneous_data import save
from matplotlib.figure import Figure
from steps_to_target import Make, initial, programs, steps_to_target

import jaxdist as jd

RATES = (0.003, 0.01, 0.03, 0.1, 0.3, 1.0)
METHODS: dict[str, Make] = {
    "all_reduce": lambda n, rule: jd.all_reduce(rule),
    "gossip": lambda n, rule: jd.gossip(rule, jd.topology.one_peer_exponential(n)),
    "local_sgd, 8 steps": lambda n, rule: jd.local_sgd(rule, period=8),
}


def measured(
    make: Make, *, workers: int, batch_size: int, target: float, most: int, seeds: int
) -> tuple[float, float]:
    """The best learning rate, and the median of the steps to the target; infinite: not reached.

    Args:
      make: `make(workers, inner)` -> the algorithm.
      workers: the number of workers.
      batch_size: images per worker and step.
      target: the test accuracy to reach.
      most: steps after which a run has failed.
      seeds: the number of seeds.
    """
    tasks = [jd.tasks.digits(workers, batch_size=batch_size, seed=seed) for seed in range(seeds)]
    rate, steps = steps_to_target(
        programs(make, tasks[0], initial(tasks[0], seeds)),
        tasks,
        target=target,
        most=most,
        rates=RATES,
        every=10,
    )
    return rate, float(np.median([np.inf if x is None else x for x in steps]))


def noise_scale(*, workers: int, rate: float, steps: int) -> float:
    """The median of the noise scale over a run with one image per worker and step, in images."""
    task = jd.tasks.digits(workers, batch_size=1)
    algorithm = jd.noise_scale(optax.sgd(rate, momentum=0.9), decay=0.9)
    trainer = jd.execute(algorithm, task.loss_fn, workers=workers)
    state = trainer.init(task.init(jax.random.key(0)))
    _, metrics = trainer.steps(state, task.stream.batches(0, steps))
    return float(np.median(metrics["noise_scale"]))


def critical_batch(batches: np.ndarray, steps: np.ndarray) -> tuple[float, float]:
    """The S_min and the B_crit whose predictions have the smallest relative errors.

    >>> batches = np.array([8.0, 64.0, 512.0])
    >>> [round(x, 3) for x in critical_batch(batches, 50 * (1 + 100 / batches))]
    [50.0, 100.0]
    """
    rows = np.stack([1 / steps, 1 / (steps * batches)], axis=1)
    least, product = np.linalg.lstsq(rows, np.ones(len(steps)))[0]
    return float(least), float(product / least)


def weak(
    workers: tuple[int, ...], measure: Callable[..., tuple[float, float]]
) -> tuple[np.ndarray, np.ndarray]:
    """Trains with one image per worker and step, and prints a table.

    Args:
      workers: the numbers of workers.
      measure: `measured` with the target.

    Returns:
      The steps to the target and the noise scales, each `[len(workers)]`.
    """
    print("weak scaling, one image per worker and step")
    print(f"{'workers':>8}{'learning rate':>16}{'steps':>8}{'images':>8}{'noise scale':>14}")
    rows = []
    for count in workers:
        rate, steps = measure(METHODS["all_reduce"], workers=count, batch_size=1)
        # A single worker has no other gradient to compare its own with.
        known = count > 1 and np.isfinite(steps)
        scale = noise_scale(workers=count, rate=rate, steps=int(steps)) if known else np.nan
        rows.append((steps, scale))
        print(f"{count:8}{rate:16g}{steps:8.0f}{count * steps:8.0f}{scale:14.0f}", flush=True)
    steps, scales = np.array(rows).T
    return steps, scales


def strong(
    workers: tuple[int, ...], measure: Callable[..., tuple[float, float]], *, total_batch: int
) -> None:
    """Splits one total batch over the workers, trains with all methods, and prints a table of the steps."""
    print(f"\nstrong scaling, {total_batch} images per step: steps")
    print(f"{'workers':20}" + "".join(f"{count:8}" for count in workers))
    for name, make in METHODS.items():
        each = (measure(make, workers=n, batch_size=total_batch // n)[1] for n in workers)
        print(f"{name:20}" + "".join(f"{steps:8.0f}" for steps in each), flush=True)


def draw(batches: np.ndarray, steps: np.ndarray, scales: np.ndarray, picture: Path) -> None:
    """Draws the steps against the total batch, with the prediction and the noise scales."""
    least, critical = critical_batch(batches, steps)
    print(f"S_min {least:.0f} steps, B_crit {critical:.0f} images")
    axes = (figure := Figure(figsize=(8, 5), layout="constrained")).subplots()
    axes.plot(batches, steps, marker="o", linestyle="", label="measured")
    between = np.geomspace(batches.min(), batches.max())
    formula = f"{least:.0f} (1 + {critical:.0f} / images)"
    axes.plot(between, least * (1 + critical / between), label=formula)
    axes.axvline(critical, color="gray", linestyle=":", label="critical batch size")
    axes.axvspan(
        np.nanmin(scales), np.nanmax(scales), alpha=0.15, label="noise scales by jd.noise_scale"
    )
    axes.set(xscale="log", yscale="log")
    axes.set_xticks(batches, [f"{size:g}" for size in batches])
    axes.set_xticks([], minor=True)
    axes.yaxis.set_major_formatter("{x:g}")
    save(figure, picture, xlabel="images per step, of all workers", ylabel="steps to the target")


def study(
    *,
    workers: tuple[int, ...] = (1, 2, 4, 8, 16, 32, 64, 128, 256),
    strong_workers: tuple[int, ...] = (1, 4, 16, 64, 256),
    total_batch: int = 256,
    target: float = 0.95,
    most: int = 5000,
    seeds: int = 3,
    picture: Path = Path("scaling.png"),
) -> None:
    """Measures both kinds of scaling, prints their tables, and draws weak scaling.

    Args:
      workers: the numbers of workers for weak scaling.
      strong_workers: those for strong scaling, divisors of `total_batch`.
      total_batch: images per step of all workers together, for strong scaling.
      target: the test accuracy to reach.
      most: steps after which a run has failed.
      seeds: the number of seeds.
      picture: the file of the plot.
    """
    measure = partial(measured, target=target, most=most, seeds=seeds)
    steps, scales = weak(workers, measure)
    draw(np.array(workers), steps, scales, picture)
    strong(strong_workers, measure, total_batch=total_batch)


if __name__ == "__main__":
    tyro.cli(study)
