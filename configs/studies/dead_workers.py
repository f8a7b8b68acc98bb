"""Compares algorithms when up to a tenth of the workers drops out or dies.

    python configs/studies/dead_workers.py --picture dead_workers.png

An MLP on scikit-learn's digits, split by a Dirichlet distribution over 20 workers, 32 images per worker and
step; nothing is downloaded. In each step every worker drops out with the same probability, or the first
workers die after a quarter of the steps. The goodput is the share of the steps of all workers that take
place. Every algorithm trains with three learning rates and three seeds in one program, and the best rate
counts. The same workers drop out in all of these runs.
"""

from pathlib import Path

import jax
import jax.numpy as jnp
import tyro
from heterogeneous_data import accuracies, save
from matplotlib.figure import Figure
from steps_to_target import Make, initial, programs

import jaxdist as jd

Faults = jd.faults.Faults
METHODS: dict[str, Make] = {
    "all_reduce": lambda n, rule: jd.all_reduce(rule),
    "gossip": lambda n, rule: jd.gossip(rule, jd.topology.exponential(n)),
    "push_sum": lambda n, rule: jd.push_sum(rule, jd.topology.exponential(n)),
    "federated, 20 steps": lambda n, rule: jd.federated(rule, local_steps=20),
    "all_reduce, waiting": lambda n, rule: jd.all_reduce(rule),
}


def present(faults: Faults, step: jax.Array, workers: int) -> jax.Array:
    """Which workers take part in a step, bool `[workers]`."""
    return jnp.ones(workers, bool) if faults.alive is None else faults.alive(step, workers)


def waiting(faults: Faults) -> Faults:
    """No worker takes a step while one of them is away."""
    return Faults(lambda step, n: jnp.full(n, present(faults, step, n).all()))


def goodput(faults: Faults, *, workers: int, steps: int) -> float:
    """The share of the steps of all workers that take place, in percent."""
    each = jax.vmap(lambda step: present(faults, step, workers))(jnp.arange(steps))
    return 100 * float(each.mean())


def study(
    *,
    away: tuple[float, ...] = (0.0, 0.01, 0.05, 0.1),
    dead: tuple[float, ...] = (0.1,),
    workers: int = 20,
    concentration: float = 0.1,
    steps: int = 200,
    seeds: int = 3,
    picture: Path = Path("dead_workers.png"),
) -> None:
    """Trains all methods under all faults, prints a table and draws it.

    Args:
      away: the probabilities that a worker is away in a step.
      dead: the shares of the workers that die.
      workers: the number of workers.
      concentration: of the Dirichlet split; smaller values make the workers' data more different.
      steps: of every run.
      seeds: the number of seeds.
      picture: the file of the plot, which has the workers that come back.
    """
    tasks = [
        jd.tasks.digits(workers, split="dirichlet", concentration=concentration, seed=seed)
        for seed in range(seeds)
    ]
    params = initial(tasks[0], seeds)
    faults = {f"{share:.0%} away": jd.faults.worker_loss(share, seed=0) for share in away}
    for share in dead:
        lost = range(round(share * workers))
        faults[f"{share:.0%} dead"] = jd.faults.workers_lost(lost, start=steps // 4)
    axes = (figure := Figure(figsize=(8, 5), layout="constrained")).subplots()
    print("test accuracy, % (goodput, %)\n" + " " * 20 + "".join(f"{name:>20}" for name in faults))
    for method, make in METHODS.items():
        means, cells = [], []
        for these in faults.values():
            strikes = waiting(these) if method.endswith("waiting") else these
            compiled = programs(
                lambda n, rule, make=make, strikes=strikes: jd.faulty(make(n, rule), strikes),
                tasks[0],
                params,
            )
            each = accuracies(compiled, tasks, steps=steps)
            used = goodput(strikes, workers=workers, steps=steps)
            means.append(each.mean())
            cells.append(f"{each.mean():.1f} ± {each.std():.1f} ({used:.0f})")
        print(f"{method:20}" + "".join(f"{cell:>20}" for cell in cells), flush=True)
        axes.plot([100 * share for share in away], means[: len(away)], marker="o", label=method)
    save(figure, picture, xlabel="workers that are away in a step, %")


if __name__ == "__main__":
    tyro.cli(study)
