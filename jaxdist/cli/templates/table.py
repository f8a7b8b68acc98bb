"""Tabular data: the branches of a bank predict one column of your table from the others.

    jaxdist train table.py --file loans.csv

To get started, set `LABEL` to the column to predict, and `BY` to the column that names the workers. `jaxdist
check table.py --file loans.csv` finds mistakes in seconds.
"""

import optax

import jaxdist as jd

LABEL = "defaulted"
BY = None  # "branch" creates one worker per branch; None splits the rows over `workers`
DROP = ()  # columns that are not known when you predict, or that must not count


def experiment(
    *,
    file: tuple[str, ...] = (),
    workers: int = 4,
    hidden: tuple[int, ...] = (),
    learning_rate: float = 0.1,
    local_steps: int = 20,
    batch_size: int = 32,
    steps: int = 400,
    seed: int = 0,
) -> jd.Experiment:
    """Trains a model of a table by federated averaging.

    Args:
      file: your table, as CSV, Parquet or Excel
      workers: the number of workers, unless BY names a column
      hidden: the sizes of the hidden layers (default: a linear model)
      learning_rate: the learning rate of the optimizer
      local_steps: the steps between two averagings
      batch_size: examples per worker and step
      steps: the steps of the whole run
      seed: of the parameters and the order of the data
    """
    if not file:
        raise jd.Refused("name your table, CSV, Parquet or Excel: --file loans.csv")
    task = jd.tasks.table(
        file,
        label=LABEL,
        by=BY,
        workers=None if BY else workers,
        hidden=hidden,  # (32,) is a network with a hidden layer, () a linear model
        drop=DROP,
        batch_size=batch_size,
        seed=seed,
    )
    return jd.Experiment(
        algorithm=jd.federated(
            optax.sgd(optax.cosine_decay_schedule(learning_rate, steps)), local_steps=local_steps
        ),
        task=task,
        steps=steps,
        workers=task.stream.workers,
        seed=seed,
    )
