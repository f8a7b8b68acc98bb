"""Counts the steps that each algorithm needs to reach a test accuracy, for `jaxdist advise`.

    python configs/studies/steps_to_target.py

An MLP on MNIST-1D (`pip install 'jaxdist[mnist1d]'`), 13 signals per worker and step, SGD with momentum 0.9.
All learning rates and seeds of a algorithm train together, in one program, until all seeds of one rate have
the accuracy. That rate counts. It is chosen by test accuracy, so the numbers compare algorithms, not models.
"""

import json
import sys
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import tyro

import jaxdist as jd
from jaxdist.plan.predict import METHODS

TABLE = Path(jd.__file__).parent / "plan" / "steps_to_target.json"
RATES = (0.03, 0.1, 0.3)
EVERY = 25  # steps between two evaluations
Make = Callable[[int, optax.GradientTransformation], jd.Algorithm]


class Programs(NamedTuple):
    """The compiled training of a method, for all rates and seeds at once.

    Attributes:
      params: initial parameters, leaves `[seeds, ...]`.
      start: `start(rates, params)` -> states `[rates, seeds, ...]`.
      run: `run(rates, states, batches)` -> the next states and test accuracies `[rates, seeds]`.
    """

    params: Any
    start: Callable[..., Any]
    run: Callable[..., Any]


def initial(task: jd.tasks.Task, seeds: int) -> Any:
    """Initial parameters for each seed, leaves `[seeds, ...]`."""
    return jax.jit(jax.vmap(task.init))(jax.random.split(jax.random.key(0), seeds))


def programs(make: Make, task: jd.tasks.Task, params: Any) -> Programs:
    """Compiles the training of a method, once for all splits of the data.

    Args:
      make: `make(workers, inner)` -> the algorithm, as in `METHODS`.
      task: provides the model, the loss and the test data.
      params: the result of `initial`.
    """
    workers = task.stream.workers
    (test,) = task.evaluations["test"].batches()
    inputs = next(value for name, value in test.items() if name != "label")

    def trainer_at(rate: jax.Array) -> Any:
        inner = optax.sgd(rate, momentum=0.9)
        return jd.execute(make(workers, inner), task.loss_fn, workers=workers)

    def start(rate: jax.Array, params: Any) -> Any:
        return trainer_at(rate).init(params)

    def run(rate: jax.Array, state: Any, batches: Any) -> tuple[Any, jax.Array]:
        trainer = trainer_at(rate)
        state, _ = trainer.steps(state, batches)
        answers = task.predict(trainer.readout(state), inputs).argmax(-1)
        return state, (answers == test["label"]).mean()

    return Programs(
        params,
        jax.jit(jax.vmap(jax.vmap(start, (None, 0)), (0, None))),
        jax.jit(jax.vmap(jax.vmap(run, (None, 0, 0)), (0, 0, None)), donate_argnums=1),
    )


def steps_to_target(
    compiled: Programs,
    tasks: list[jd.tasks.Task],
    *,
    target: float,
    most: int,
    rates: tuple[float, ...] = RATES,
    every: int = EVERY,
) -> tuple[float, list[int | None]]:
    """The steps until the readout has the test accuracy `target`, for each seed at the best rate.

    Args:
      compiled: the training of a method.
      tasks: one for each seed, which differ in their split and in the order of their data.
      target: the accuracy.
      most: steps after which a run has failed.
      rates: the learning rates to choose from.
      every: steps between two evaluations.

    Returns:
      The learning rate, and the steps for each seed; None: not reached.
    """
    states = compiled.start(jnp.array(rates), compiled.params)
    reached = np.full((len(rates), len(tasks)), np.inf)
    for step in range(0, most, every):
        batches = [task.stream.batches(step, every) for task in tasks]
        batches = jax.tree.map(lambda *x: np.stack(x), *batches)
        states, accuracy = compiled.run(jnp.array(rates), states, batches)
        reached[(np.asarray(accuracy) >= target) & np.isinf(reached)] = step + every
        if np.isfinite(reached).all(axis=1).any():
            break
    best = min(range(len(rates)), key=lambda i: sorted(reached[i], reverse=True))
    return rates[best], [int(x) if np.isfinite(x) else None for x in reached[best]]


def describe_code() -> dict[str, str]:
    """The entries that tie a row of a table to the code that measures it."""
    sys.path.append(str(Path(__file__).resolve().parents[2]))  # A script sees only its own folder.
    from benchmarks.harness import provenance

    return {"code": provenance.identify_code(), "measured_at": provenance.describe_commit()}


def report_older_rows(rows: Collection[dict[str, Any]], code: str) -> None:
    """Says how many of the rows that a table keeps are not from this code."""
    older = sum(row.get("code") != code for row in rows)
    if older:
        print(
            f"{older} of {len(rows)} rows were measured with other code; measure them again to compare"
        )


def study(
    *,
    workers: tuple[int, ...] = (4, 8, 16),
    splits: tuple[Literal["iid", "by_label"], ...] = ("iid", "by_label"),
    methods: tuple[str, ...] = tuple(name for name in METHODS if name != "sharded_all_reduce"),
    seeds: int = 3,
    target: float = 0.6,
    most: int = 1500,
    output: Path = TABLE,
) -> None:
    """Measures methods and writes the table; rows that it does not measure again are kept.

    Args:
      workers: the numbers of workers.
      splits: how the data are split over the workers.
      methods: keys of `METHODS`; `sharded_all_reduce` takes the same steps as `all_reduce`.
      seeds: the number of seeds.
      target: the test accuracy to reach.
      most: steps after which a run has failed.
      output: the file of the table.
    """
    rows = json.loads(output.read_text())["rows"] if output.exists() else []
    origin = describe_code()
    for count in workers:
        tasks = {
            split: [
                jd.tasks.signals(count, model="mlp", split=split, seed=seed)
                for seed in range(seeds)
            ]
            for split in splits
        }
        params = initial(tasks[splits[0]][0], seeds)
        for method in methods:
            compiled = programs(METHODS[method], tasks[splits[0]][0], params)
            for split in splits:
                rate, steps = steps_to_target(compiled, tasks[split], target=target, most=most)
                row = {"method": method, "split": split, "workers": count}
                rows = [old for old in rows if {**old, **row} != old]
                rows.append({**row, "learning_rate": rate, "steps": steps, **origin})
                print(rows[-1], flush=True)
                write(rows, output, target=target, most=most)
    report_older_rows(rows, origin["code"])


def write(rows: list[dict[str, Any]], output: Path, *, target: float, most: int) -> None:
    """Writes the table, one line for each row."""
    names = list(METHODS)
    rows = sorted(rows, key=lambda row: (row["split"], row["workers"], names.index(row["method"])))
    head = {"date": time.strftime("%Y-%m-%d"), "target": target, "most_steps": most}
    lines = ",\n".join(f"  {json.dumps(row)}" for row in rows)
    output.write_text(f'{json.dumps(head)[:-1]}, "rows": [\n{lines}\n]}}\n')


if __name__ == "__main__":
    tyro.cli(study)
