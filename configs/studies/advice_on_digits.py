"""Compares the order that `jaxdist advise` predicts with the order measured on another task.

    python configs/studies/advice_on_digits.py

An MLP on scikit-learn's digits, 8 images per worker and step, until test accuracy 0.97. The predicted order
comes from MNIST-1D alone; `ERROR` in jaxdist/plan/advise.py comes from these runs. A gradient takes one
simulated millisecond. Both orders have the same seconds per step, so this tests the steps only.
docs/evidence/studies.md has the results.
"""

import itertools
import math
from collections.abc import Sequence
from typing import Any, get_args

import jax
import numpy as np
import tyro
from scipy import stats
from steps_to_target import initial, programs, steps_to_target

import jaxdist as jd
from jaxdist.plan import advise
from jaxdist.plan.predict import METHODS

STEP_SECONDS = 1e-3


def study(
    *,
    workers: int = 8,
    networks: tuple[str, ...] = ("nvlink4", "ethernet_1g", "home_uplink"),
    seeds: int = 3,
    target: float = 0.97,
    most: int = 1500,
) -> None:
    """Prints predicted and measured times, and their rank correlation.

    Args:
      workers: the number of workers.
      networks: names in `jd.network.PRESETS`.
      seeds: the number of seeds.
      target: the test accuracy to reach.
      most: steps after which a run has failed.
    """
    tasks = {
        split: [
            jd.tasks.digits(workers, batch_size=8, split=split, seed=seed) for seed in range(seeds)
        ]
        for split in get_args(advise.Split)
    }
    first = tasks["iid"][0]
    params = initial(first, seeds)
    steps = {split: {} for split in tasks}
    for name in sorted(METHODS.keys() - advise.SAME_STEPS.keys()):
        compiled = programs(METHODS[name], first, params)
        for split in tasks:
            _, reached = steps_to_target(compiled, tasks[split], target=target, most=most)
            steps[split][name] = np.median([math.inf if x is None else x for x in reached])
            print(f"{split:10}{name:36}{steps[split][name]:6.0f} steps", flush=True)
    shapes = jax.eval_shape(first.init, jax.random.key(0))
    report(steps, shapes, workers=workers, networks=networks)


def report(
    steps: dict[str, dict[str, float]], shapes: Any, *, workers: int, networks: Sequence[str]
) -> None:
    """Prints the rank correlations, and by how much the factors of steps of the two tasks differ.

    Args:
      steps: measured steps by split and method.
      shapes: the shapes of the parameters.
      workers: the number of workers.
      networks: names in `jd.network.PRESETS`.
    """
    known = advise.steps_factors("iid", advise.nearest(workers))
    similar = steps["iid"]
    ratios = [similar[name] / similar["all_reduce"] / known[name].median for name in similar]
    print(f"\nlargest ratio of factors, iid: {max(max(x, 1 / x) for x in ratios):.2f}")
    lines = []
    for split, network in itertools.product(steps, networks):
        link = jd.network.PRESETS[network]
        rows = advise.advise(shapes, STEP_SECONDS, workers=workers, network=link, split=split)
        rows = [row for row in rows if row.method in steps[split]]
        taken = {row.method: steps[split][row.method] * row.prediction.step_seconds for row in rows}
        correlation = stats.spearmanr([row.seconds for row in rows], list(taken.values())).statistic
        advice, fastest = advise.equally_fast(rows)[0], min(taken, key=taken.__getitem__)
        cells = split, network, f"{correlation:.2f}", advice, fastest
        lines.append(f"| {' | '.join(cells)} | {taken[advice] / taken[fastest]:.1f} |")
    print("\n| data | network | rank correlation | advised | fastest | advised / fastest |")
    print("|---|---|---|---|---|---|", *lines, sep="\n")


if __name__ == "__main__":
    tyro.cli(study)
