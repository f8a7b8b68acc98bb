"""Your own table: predicts a column from the others, with a worker for each branch that has rows.

    jaxdist train configs/table.py --file 'loans/*.csv' --label defaulted --by branch --algorithm federated

CSV, TSV, Parquet, Excel and LibreOffice, as any program saves them; without `--by` the rows are split over
`--workers`. Where a file leaves something open, a line says which option tells it: `--decimal ,` for example.
In one process all rows are here, and only the algorithm keeps the branches apart. Where each process has its
own files, `--files-of-process` lets no row leave them, see `jd.tasks.table`. `--personal` gives each
branch a head of its own, and `--head-for runs/table` trains one for a new branch. New rows are predicted by
`jaxdist predict runs/table new_loans.csv`.

Sites that share only a folder or a bucket each run this with their own `--site` (docs/sites/table_sites.md):

    jaxdist train configs/table.py --file north.csv --label ill --site 0 --sites 2 --folder shared

`--epsilon 3 --schema columns.toml` protects each row or person (docs/sites/differential_privacy.md).
With `--options consortium.toml`, sites take all that they agree on from one file (docs/sites/consortium.md).
"""

from functools import partial
from typing import Literal

import jax
import optax

import jaxdist as jd


@jd.options.flatten
def experiment(
    *,
    file: tuple[str, ...] = (),
    label: str = "",
    by: str | None = None,
    method: Literal["federated", "all_reduce", "gossip", "diloco", "lbfgs"] = "federated",
    workers: int = 4,
    hidden: tuple[int, ...] = (),
    penalty: float = 0.001,
    test: tuple[str, ...] = (),
    drop: tuple[str, ...] = (),
    categories: tuple[str, ...] = (),
    missing: tuple[str, ...] = (),
    decimal: str | None = None,
    day_first: bool | None = None,
    encoding: str | None = None,
    sheet: str | None = None,
    files_of_process: bool = False,
    learning_rate: float = 0.1,
    local_steps: int = 20,
    batch_size: int = 32,
    steps: int = 400,
    seed: int = 0,
    personal: bool = False,
    head_for: str | None = None,
    class_weights: bool = False,
    schema: str | None = None,
    keep_every: int | None = None,
    site: jd.options.Site,
    privacy: jd.options.Privacy,
    restart_schedule: bool = False,
) -> jd.Experiment:
    """Your own table: predicts a column from the others, with a worker for each branch that has rows.

    Data options:
      file: your tables, as files, patterns or folders
      label: the column to predict
      by: the column that names the worker of each row, or file for one worker per file
      test: files with the test rows (default: a fifth of the rows, or none with --schema)
      drop: columns that are no inputs, such as identifiers
      categories: columns of numbers that are categories, such as postal codes
      missing: further texts that mark a missing value
      decimal: the decimal separator, if the files are ambiguous
      day_first: whether 01/02/2024 is in February, if the files are ambiguous
      encoding: the text encoding of the files, such as cp1252, if it cannot be detected
      sheet: the sheet to read from a workbook
      files_of_process: each process has files that the others cannot read
      schema: a TOML or JSON file that declares the columns, so that nothing is fitted to the rows; --epsilon
        needs it

    Model options:
      hidden: the widths of hidden layers (default: a linear model)
      penalty: the strength of the L2 penalty on the weights
      personal: give each worker of --by, or each site, a last layer of its own
      head_for: a run whose model gets only a new last layer for these rows
      class_weights: let each class count the same in the loss, however rare

    Training options:
      steps: the number of steps
      batch_size: the examples per worker and step
      learning_rate: the peak of the learning rate
      seed: the seed of the split, of the initial model and of the batches
      restart_schedule: begin the schedule of the learning rate again at --continue-at
      keep_every: save and keep a checkpoint every so many steps (default: save every 200, and keep two)

    Algorithm options:
      method: the distributed algorithm
      workers: the number of workers at a site, without --by; with --epsilon and local steps, one worker
        takes all their batches
      local_steps: the local steps between two averages of the workers' models
    """
    if not file or not label:
        raise jd.Refused(
            "name your table and the column to predict: --file loans.csv --label defaulted"
        )
    dpsgd = privacy.make_dpsgd()
    joint = site.make_joint()
    if joint and method not in ("federated", "diloco"):
        raise jd.Refused(f"{method} with --sites: write --algorithm federated, or diloco")

    # Each worker that takes local steps would add the whole noise.
    merge_workers = dpsgd is not None and method in ("federated", "diloco")
    task = jd.tasks.table(
        file,
        label=label,
        by=by,
        workers=None if by or files_of_process or head_for or (personal and joint) else workers,
        batch_size=None if method == "lbfgs" else batch_size,
        hidden=hidden,
        penalty=penalty,
        test=test or None,
        drop=drop,
        categories=categories,
        missing=missing,
        decimal=decimal,
        day_first=day_first,
        encoding=encoding,
        sheet=sheet,
        files_of_process=files_of_process,
        seed=seed,
        personal=personal,
        class_weights=class_weights,
        trained=jd.load_model(head_for) if head_for else None,
        sites=site.sites,
        schema=schema,
        merge_workers=merge_workers,
    )
    workers = task.stream.workers
    cosine = partial(optax.cosine_decay_schedule, learning_rate)
    optimizer = optax.sgd(site.make_schedule(cosine, steps, restart=restart_schedule))
    match method:
        case "federated":
            algorithm = jd.federated(optimizer, local_steps=local_steps)
        case "all_reduce":
            algorithm = jd.all_reduce(optimizer)
        case "gossip":
            algorithm = jd.gossip(optimizer, jd.topology.ring(workers))
        case "diloco":
            outer = optax.sgd(0.7, momentum=0.5, nesterov=True)
            algorithm = jd.diloco(optimizer, outer, period=local_steps)
        case "lbfgs":
            algorithm = jd.lbfgs()
    return jd.Experiment(
        algorithm=algorithm,
        task=task,
        steps=steps,
        workers=workers,
        seed=seed,
        joint=joint,
        privacy=dpsgd,
        save_every=keep_every or 200,
        keep=jd.checkpoint.Keep(every=keep_every),
        execution=jd.Execution(spread_examples=merge_workers and jax.process_count() > 1),
    )
