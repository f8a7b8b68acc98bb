"""Compares twelve algorithms in simulated time when one of eight workers is four times slower.

    python configs/studies/stragglers.py --picture stragglers.png

A gradient takes 1 simulated second, 4 on the last worker; messages take no time. An MLP on scikit-learn's
digits, split evenly at random; nothing is downloaded.

Every algorithm trains with four learning rates, and the one that reaches 0.95 first counts.
"""

from functools import partial
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import tyro
from matplotlib.figure import Figure

import jaxdist as jd

WORKERS, SLOWER, LOCAL_STEPS = 8, 4.0, 8


def methods(learning_rate: float) -> dict[str, jd.Algorithm]:
    """All methods at one learning rate; divided by the workers if a server makes a step for each push."""
    clock = jd.clock.speeds([1.0] * (WORKERS - 1) + [1 / SLOWER])
    whole, push = optax.sgd(learning_rate), optax.sgd(learning_rate / WORKERS)
    pairs = jd.topology.random_matching(WORKERS, 16, seed=0)
    outer = optax.sgd(0.7, momentum=0.5, nesterov=True)
    local = partial(jd.asynchronous_local, whole, clock=clock, local_steps=LOCAL_STEPS)
    return {
        "synchronous": jd.stale_synchronous(push, clock=clock, bound=0),
        "gossip": jd.gossip(whole, jd.topology.one_peer_exponential(WORKERS)),
        "SSP, bound 3": jd.stale_synchronous(push, clock=clock, bound=3),
        "Downpour, SGD": jd.downpour(push, clock=clock),
        "Downpour, Adagrad": jd.downpour(optax.adagrad(learning_rate / 80), clock=clock),
        "DC-ASGD": jd.delay_compensated(push, clock=clock, strength=1.0),
        "EASGD": jd.elastic_averaging(whole, period=4, attraction=0.9 / WORKERS, clock=clock),
        "AD-PSGD": jd.pairwise(whole, pairs, clock=clock),
        "DiLoCo": jd.diloco(whole, outer, period=LOCAL_STEPS),
        "Async Local-SGD": local(
            jd.delayed_nesterov(0.7, 0.5, every=WORKERS),
            local_steps=jd.steps_by_speed(LOCAL_STEPS, clock),
        ),
        "FedBuff, 4": local(optax.sgd(0.7), buffer=4, weight=jd.polynomial(0.5)),
        "quorum of 7": local(outer, buffer=WORKERS - 1, wait=True, merge="directions"),
    }


def curve(
    algorithm: jd.Algorithm, task: jd.tasks.Task, *, seconds: float, every: float, seed: int
) -> np.ndarray:
    """Trains a method; returns simulated seconds and test accuracies, [points, 2]."""
    trainer = jd.execute(algorithm, task.loss_fn, workers=WORKERS, seed=seed)
    state = trainer.init(task.init(jax.random.key(seed)))
    test = task.evaluations["test"]
    (examples,) = test.batches()
    measure = jax.jit(test.measure)
    step, now, points = 0, 0.0, []
    while True:
        sums = jax.device_get(measure(trainer.readout(state), examples, jax.random.key(seed)))
        points.append((now, test.compute(sums)["accuracy"]))
        if now >= seconds:
            return np.array(points)
        due = now + every
        while now < due:
            state, metrics = trainer.step(state, task.stream.batch(step))
            step += 1
            # Without a clock, all workers wait for the slowest in every step.
            now = float(metrics.get("simulated_seconds", jnp.float32(step * SLOWER)))


def study(
    *,
    learning_rates: tuple[float, ...] = (0.2, 0.4, 0.8, 1.6),
    seconds: float = 320.0,
    every: float = 8.0,
    batch_size: int = 32,
    seed: int = 0,
    picture: Path = Path("stragglers.png"),
) -> None:
    """Trains all methods for the same simulated time, plots their accuracy and prints a table.

    Of each method the learning rate counts that reaches 0.95 first, or else is the most accurate on average.

    Args:
      learning_rates: of a joint step of all workers.
      seconds: simulated seconds per run.
      every: simulated seconds between two evaluations.
      batch_size: images per gradient.
      seed: of parameters and data.
      picture: the file of the plot.
    """
    task = jd.tasks.digits(WORKERS, batch_size=batch_size, seed=seed)
    figure = Figure(figsize=(8, 5), layout="constrained")
    axes = figure.subplots()
    print(f"{'':20}   s to 0.90   s to 0.95   accuracy at {seconds:.0f} s   learning rate")
    tried = {rate: methods(rate) for rate in learning_rates}
    for name in tried[learning_rates[0]]:
        curves = {
            rate: curve(algorithms[name], task, seconds=seconds, every=every, seed=seed)
            for rate, algorithms in tried.items()
        }
        best = min(curves, key=lambda rate: _rank(curves[rate]))
        points = curves[best]
        style = "--" if len(axes.lines) >= 10 else "-"  # there are ten colors
        axes.plot(*points.T, style, marker="o", markersize=3, label=name)
        reached = [_first(points, level) for level in (0.90, 0.95)]
        print(
            f"{name:20} {reached[0]:>11} {reached[1]:>11}   {points[-1, 1]:.3f}               {best:g}",
            flush=True,
        )
    axes.set(
        xlabel="simulated seconds",
        ylabel="test accuracy of the readout",
        ylim=(0.5, 1.0),
        title=f"digits, {WORKERS} workers, one {SLOWER:.0f} times slower",
    )
    axes.grid(alpha=0.3)
    axes.legend()
    figure.savefig(picture, dpi=120)
    print(f"drawn: {picture}")


def _rank(points: np.ndarray) -> tuple[float, float]:
    """Lower is better: the time to accuracy 0.95, and then the mean error."""
    at = np.flatnonzero(points[:, 1] >= 0.95)
    return float(points[at[0], 0]) if len(at) else np.inf, -float(np.nanmean(points[:, 1]))


def _first(points: np.ndarray, level: float) -> str:
    at = np.flatnonzero(points[:, 1] >= level)
    return f"{points[at[0], 0]:.0f}" if len(at) else "-"


if __name__ == "__main__":
    tyro.cli(study)
