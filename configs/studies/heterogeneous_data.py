"""Compares algorithms on increasingly non-IID data.

    python configs/studies/heterogeneous_data.py --picture heterogeneous_data.png

An MLP on scikit-learn's digits, eight workers, 32 images per worker and step; nothing is downloaded. The
images are split at random, by a Dirichlet distribution, or sorted by digit and cut. Every algorithm trains
with three learning rates and three seeds in one program, and the best rate counts.
"""

from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import tyro
from matplotlib.figure import Figure
from steps_to_target import EVERY, RATES, Make, Programs, initial, programs

import jaxdist as jd

SPLITS: dict[str, dict[str, Any]] = {
    "at random": {"split": "iid"},
    "Dirichlet 1": {"split": "dirichlet", "concentration": 1.0},
    "Dirichlet 0.1": {"split": "dirichlet", "concentration": 0.1},
    "by digit": {"split": "by_label"},
}


def ring(workers: int) -> jd.topology.Topology:
    """The graph of all methods without a server."""
    return jd.topology.ring(workers)


METHODS: dict[str, Make] = {
    "all_reduce": lambda n, rule: jd.all_reduce(rule),
    "local_sgd, 20 steps": lambda n, rule: jd.local_sgd(rule, period=20),
    "diloco, 20 steps": lambda n, rule: jd.diloco(
        rule, optax.sgd(0.7, momentum=0.9, nesterov=True), period=20
    ),
    "scaffold, 20 steps": lambda n, rule: jd.federated(
        rule, local_steps=20, correction=jd.scaffold()
    ),
    "gossip": lambda n, rule: jd.gossip(rule, ring(n)),
    "gradient_tracking": lambda n, rule: jd.gradient_tracking(rule, ring(n)),
    "exact_diffusion": lambda n, rule: jd.exact_diffusion(rule, ring(n)),
}


def accuracies(compiled: Programs, tasks: list[jd.tasks.Task], *, steps: int) -> np.ndarray:
    """The test accuracies of the readout after some steps, in percent: `[seeds]`, at the best rate."""
    states = compiled.start(jnp.array(RATES), compiled.params)
    accuracy = np.zeros(())
    for step in range(0, steps, EVERY):
        batches = [task.stream.batches(step, EVERY) for task in tasks]
        batches = jax.tree.map(lambda *x: np.stack(x), *batches)
        states, accuracy = compiled.run(jnp.array(RATES), states, batches)
    each = 100 * np.asarray(accuracy)
    return each[each.mean(1).argmax()]


def save(figure: Figure, picture: Path, **labels: str) -> None:
    """Finishes the only plot of a figure and writes it to a file.

    Args:
      figure: with one plot, which gets a legend if its lines have labels.
      picture: the file.
      labels: properties of the axes; the vertical one is the accuracy if there is no `ylabel`.
    """
    (axes,) = figure.axes
    axes.set(**{"ylabel": "test accuracy of the readout, %", **labels})
    axes.grid(alpha=0.3)
    if axes.get_legend_handles_labels()[0]:
        axes.legend()
    figure.savefig(picture, dpi=120)
    print(f"drawn: {picture}")


def study(
    *,
    workers: int = 8,
    steps: int = 400,
    seeds: int = 3,
    picture: Path = Path("heterogeneous_data.png"),
) -> None:
    """Trains all methods on all splits, prints a table and draws it.

    Args:
      workers: the number of workers.
      steps: of every run.
      seeds: the number of seeds.
      picture: the file of the plot.
    """
    tasks = {
        name: [jd.tasks.digits(workers, seed=seed, **options) for seed in range(seeds)]
        for name, options in SPLITS.items()
    }
    first = tasks["at random"][0]
    params = initial(first, seeds)
    axes = (figure := Figure(figsize=(8, 5), layout="constrained")).subplots()
    print(f"{'':20}" + "".join(f"{name:>20}" for name in tasks))
    for method, make in METHODS.items():
        compiled = programs(make, first, params)
        each = [accuracies(compiled, of, steps=steps) for of in tasks.values()]
        cells = [f"{x.mean():.1f} ± {x.std():.1f}" for x in each]
        print(f"{method:20}" + "".join(f"{cell:>20}" for cell in cells), flush=True)
        axes.plot([*tasks], [x.mean() for x in each], marker="o", label=method)
    save(figure, picture, xlabel="split of the images")


if __name__ == "__main__":
    tyro.cli(study)
