"""Your own table: predicts a column from the others, with a worker for each branch that has rows."""

import dataclasses
import hashlib
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdist import data
from jaxdist.data.record_stream import RecordStream, shard_records
from jaxdist.errors import Refused
from jaxdist.processes import coordinator
from jaxdist.tasks.base import Site, Task
from jaxdist.tasks.stored_runs import support_stored_runs
from jaxdist.tasks.tables import dataset, declared
from jaxdist.tasks.tables import sites as among_sites
from jaxdist.tasks.tables.binary_classifier import Model, model, weighted_stream
from jaxdist.tasks.tables.columns import Columns
from jaxdist.tasks.tables.concealment import conceal_files, conceal_rare_classes
from jaxdist.tasks.tables.dataset import Dataset, Options
from jaxdist.tasks.tables.goals import Goal, goal_of
from jaxdist.tasks.tables.label import Label
from jaxdist.tasks.tables.persons import Persons, make_person_loss, read_persons
from jaxdist.tasks.tables.report import report
from jaxdist.type_aliases import Params
from jaxdist.utils.arguments import check_count
from jaxdist.utils.data_choices import repeat_choices
from jaxdist.utils.result_warnings import warn


@support_stored_runs
def table(
    files: Any,
    *,
    label: str,
    by: str | None = None,
    workers: int | None = None,
    batch_size: int | None = 32,
    hidden: Sequence[int] = (),
    penalty: float = 0.001,
    drop: Sequence[str] = (),
    categories: Sequence[str] = (),
    missing: Sequence[str] = (),
    decimal: str | None = None,
    day_first: bool | None = None,
    encoding: str | None = None,
    sheet: str | None = None,
    files_of_process: bool = False,
    test: Any = None,
    seed: int = 0,
    personal: bool = False,
    trained: Any = None,
    class_weights: bool = False,
    sites: int = 1,
    schema: Any = None,
    merge_workers: bool = False,
    classes_differ: bool = False,
    scales_differ: Sequence[str] = (),
    numbers: Sequence[str] = (),
) -> Task:
    """Predicts a column of a table from the others: classes, or a number.

    The files may be CSV, TSV, Parquet, Excel or LibreOffice, with titles above the header, in any encoding,
    and with the numbers, dates, yes and no of any country. Nothing ambiguous is guessed: it raises an error
    that says which argument to pass. `Task.read` has one line for each column that says how it was read, and
    `jaxdist check` prints it. A warning names rows and columns that are left out.

    The inputs are fitted to the training rows: numbers and dates are scaled, and every text value in five or
    more rows becomes a category. A missing number counts as the mean, and an additional input marks it as
    missing.

    An identifier is no input, and the rows that share one are held out together. A column that may be one,
    such as more than 20 texts with fewer than 20 rows each, has to be in `drop`, `categories` or `numbers`.

    For two classes, the evaluation `test` has the metrics of `jd.tasks.evaluation.binary`. For more classes
    it has `accuracy` and `log_loss`, and for a number `mean_absolute_error`, `rmse` and `r2`. With `by`, the
    first of these metrics is also reported for each worker by name. At its end, a run compares the model with
    the most frequent class or the mean, and with one pooled linear model, and reports which columns matter.

    **What leaves a site.** With `sites`, each site of `jd.Joint` reads its own files. Before training they
    exchange summaries through their folder and fit one encoding, which a site that joins later adopts. A
    summary has the names of the columns, their means and deviations, the numbers of rows, and those texts
    of the label and of `categories` that five or more training rows have. A column of texts is rejected
    unless it is in `categories` or in `drop`, and so is a label of texts. Test rows stay at the site.

    With `files_of_process` every process reads its own files, and the same holds for it. It also sends the
    names that `by` gives its workers, and the score and the label of its test rows. Without either option,
    one process has all rows, and the workers are only separate in the algorithm.

    `Task.metadata` has what a new row needs to become a prediction, so that after a run this is enough:

        model = jd.load_model("runs/table")
        model.predict(frame)  # labels, as the training data have them
        model.predict_proba(frame)  # a column for each of model.classes_

    Args:
      files: a path, also with `*`, a folder, a data frame of any library, a dict of columns, or a list of
        these.
      label: the column to predict. Texts, and up to 20 whole numbers, are classes.
      by: the column that names the worker of each row, or "file" for one worker per file.
      workers: the number of workers without `by`, which get rows at random. None means 1.
      batch_size: rows per worker and step. None means all of them at every step, for `jd.lbfgs`.
      hidden: the widths of hidden layers, for an MLP; if empty, a linear model.
      penalty: the strength of the L2 penalty on the weights.
      drop: columns to leave out.
      categories: columns of numbers that are categories, such as postal codes, and the columns whose texts
        may leave a site. If the label is one of them, NA and null are classes, too, except at sites.
      missing: further texts that mark a missing value, besides NA, null, #N/A and the like.
      decimal: the decimal separator, "." or ",", if the files are ambiguous.
      day_first: whether 01/02/2024 is in February, if the files are ambiguous.
      encoding: the text encoding, if it cannot be detected, for example "cp1252".
      sheet: the sheet to read, if several sheets of a workbook have the columns.
      files_of_process: whether each process has files that the others cannot read, as in hospitals.
      test: files or a data frame with the test rows. These files are never trained on. None means a fifth
        of each worker's rows, or about 10,000; rows with equal inputs are then on one side.
      seed: the seed of the split and of the order of the rows.
      personal: whether each worker of `by` has a head of its own: the last layer, or the intercept of a
        linear model. Test rows are predicted by their worker's head: `jd.load_model("runs/table",
        worker="north")`.
      trained: a model from `jd.load_model`, for a new site: only a head is trained, starting from the model's
        head. Inputs, classes and layers are those of the model.
      class_weights: whether each class counts the same in the loss, however rare. Probabilities are then
        those of a world in which all classes are equally frequent.
      sites: the number of sites of `jd.Joint`, if each has its own files. `workers` or `by` then describe one
        site, and every site needs as many workers. `task.stream.workers` counts those of all sites.
      schema: declares the label and the inputs, so that nothing is fitted to the rows or exchanged, as
        `jd.DPSGD` requires. It is a file of TOML or JSON, or a dict: `{"ill": ["no", "yes"], "age": {"min":
        0, "max": 100}}`. A range may be of dates, or have a `"unit"`. With `"missing": True`, next to a range
        or to `"categories"`, a further input marks missing values. No rows are held out, so without `test`
        the only evaluation is `train`. The model predicts its labels as the schema writes them. With
        `"patient": {"person": True}`, the rows with the same value in that column are one example, which
        `jd.DPSGD` protects as a whole. `batch_size` then counts persons, and batches have an axis of rows.
      merge_workers: whether one worker takes the batches of all `workers`, if there is a schema. With
        `jd.DPSGD` and local steps, the noise is then added only once. Other sites need not do the same.
      classes_differ: whether sites may have different sets of classes. Otherwise they are rejected if they
        have none in common, or equally many, because one may write 0 and 1 where another writes 1 and 2.
      scales_differ: the columns that may be about ten times as large at one site, or more. Otherwise the
        sites are rejected, because one may write grams where another writes kilograms.
      numbers: columns of numbers that are inputs, although they look like identifiers or are categories of
        pandas.

    Returns:
      A `Task`. Batches are `features`, float32 [workers, batch_size, inputs], `label` and `weight`. `predict`
      returns log-odds of the second of two classes, logits [rows, classes], or numbers in their unit.

    Raises:
      Refused: a file or a column does not exist, or its cells are ambiguous.

    Example:
      >>> loans = {"income": [3.5, 2.0, 8.0, 1.0] * 10, "branch": ["north", "south"] * 20}
      >>> loans["bad"] = [0, 1, 0, 1] * 10
      >>> task = table(loans, label="bad", by="branch")
      >>> task.stream.workers, task.metadata["workers"]
      (2, ['north', 'south'])
    """
    label = str(label)  # The columns of a data frame may have numbers as names.
    sites = check_count("sites", sites)
    _check_workers(by, workers, heads=personal and not files_of_process and sites == 1)
    if sites > 1 and (
        files_of_process or batch_size is None or (personal and workers not in (None, 1))
    ):
        raise Refused(
            f"sites={sites} needs batches, files that all processes of a site read, and for personal heads "
            "no workers; leave out files_of_process and workers, and write batch_size=32"
        )
    options = Options(
        drop, categories, missing, decimal, day_first, encoding, sheet, numbers=numbers
    )
    reading = {
        "test": test,
        "workers": 1 if workers is None else check_count("workers", workers),
        "seed": seed,
        "options": options._replace(has_other_owners=sites > 1 or files_of_process),
    }
    how = _Training(by, batch_size, hidden, penalty, seed, personal, trained, class_weights)
    if schema is not None:
        _check_declared(
            how._asdict() | {"categories": categories, "files_of_process": files_of_process}
        )
        merged = reading["workers"] if merge_workers else 1
        reading["workers"] //= merged
        if batch_size is not None:
            how = how._replace(batch_size=merged * check_count("batch_size", batch_size))
        task = _of_schema(
            declared.load(files, label, schema, **reading), how, sites, has_test=test is not None
        )
        if merged == 1:
            return task
        return task._replace(metadata={**task.metadata, "merged_workers": merged})
    known = None if trained is None else _known(trained)
    read = partial(dataset.load, files, label, by=by, known=known, **reading)
    shared_columns = [label, *categories]
    if files_of_process and coordinator.rank_and_size()[1] > 1:
        return _of_process(read, how, shared_columns)
    exchange = dataset.alone if sites == 1 else among_sites.before_exchange
    loaded = read(site="this_site" if personal and by is None else None, exchange=exchange)
    task = _task(loaded if sites == 1 else loaded._replace(notes=[]), how, dataset.alone)
    if sites > 1:
        task = task._replace(
            stream=data.ProcessLocal(task.stream, workers=sites * task.stream.workers)
        )
    make_exchange = partial(
        among_sites.SiteExchange,
        declared=shared_columns,
        classes_differ=classes_differ,
        scales_differ=scales_differ,
    )
    make_site_task = partial(_of_site, read, how, make_exchange)
    return task._replace(
        for_site=partial(among_sites.refitted, task, make_site_task),
        not_shareable=loaded.not_shareable,
    )


class _Training(NamedTuple):
    """The arguments of `table` that do not concern reading."""

    by: str | None
    batch_size: int | None
    hidden: Sequence[int]
    penalty: float
    seed: int
    personal: bool
    trained: Any
    class_weights: bool


def _check_declared(options: Mapping[str, Any]) -> None:
    for name in ("by", "class_weights", "personal", "trained", "categories", "files_of_process"):
        if options[name]:
            raise Refused(
                f"a schema cannot be combined with {name}, because nothing may be taken from the rows; "
                f"leave out {name}"
            )


def _of_schema(
    table: declared.DeclaredTable, how: _Training, sites: int, *, has_test: bool
) -> Task:
    """The task of a table with a schema. A site stands in for the workers of the others with its own rows."""
    loaded = table.dataset
    task = _task(loaded, how, dataset.alone if sites == 1 else among_sites.before_exchange)
    if not has_test:
        read = [
            "all rows are trained on, so the metrics are optimistic; write test=[...] for test rows",
            *task.read,
        ]
        task = task._replace(
            evaluations={"train": task.evaluations["test"]}, report=None, read=read
        )
    stream, rows = task.stream, loaded.shares.train
    if isinstance(stream, data.Stream):
        examples = {**stream.examples, "weight": np.ones_like(stream.examples["weight"])}
        stream = dataclasses.replace(stream, examples=examples, shards=rows * sites, is_iid=True)
    task = task._replace(
        stream=stream,
        example=np.zeros_like(task.example),
        worker_weights=[*map(len, rows)] if sites > 1 else (),
        not_private="",
        privacy_unit=table.unit,
        clip_norm=declared.derive_clip_norm(loaded.columns, loaded.label, how.hidden),
        intercept=f"Dense_{len(how.hidden)}/bias",
    )
    if table.persons is None:
        return task
    return _group_by_person(task, loaded, table.persons, how, sites)


def _group_by_person(
    task: Task, loaded: Dataset, persons: Persons, how: _Training, sites: int
) -> Task:
    """The task in which an example is a person. The number of rows then stays at the site."""
    if how.batch_size is None:
        raise Refused("a schema with a person needs batches, and so no L-BFGS; write batch_size=32")
    workers = len(loaded.shares.train)
    order = shard_records(
        len(persons.counts),
        workers=workers * sites,
        sites=sites,
        batch_size=how.batch_size,
        seed=how.seed,
    )
    examples = {"features": loaded.features, "label": loaded.targets}

    def digest_rows() -> str:
        digest = hashlib.sha256()
        for array in (*examples.values(), persons.rows, persons.counts):
            digest.update(np.ascontiguousarray(array).data)
        return digest.hexdigest()

    return task._replace(
        stream=RecordStream(order, partial(read_persons, persons, examples)),
        loss_fn=make_person_loss(task.loss_fn),
        worker_weights=[len(shard) for shard in order.shards[:workers]] if sites > 1 else (),
        data_digest=digest_rows,
    )


def _of_process(
    read: Callable[..., Dataset], how: _Training, shared_columns: Collection[str]
) -> Task:
    """The task of a process with files of its own."""
    process = coordinator.rank_and_size()[0]
    exchange = partial(_exchange, shared_columns)
    # A run has one record, and that could not tell the choices of two processes apart.
    with repeat_choices({}):
        loaded = read(site=f"process_{process}", exchange=exchange, is_shared=True)
    names = [name for site in loaded.sites for name in site["names"]]
    _check_sites(loaded.sites, names, how.batch_size)
    task = _task(loaded, how, exchange, first=process * len(loaded.shares.names))
    return task._replace(stream=data.ProcessLocal(task.stream, workers=len(names)))


def _of_site(
    read: Callable[..., Dataset],
    how: _Training,
    make_exchange: Callable[[Site], among_sites.SiteExchange],
    site: Site,
) -> Task:
    """The task of the workers of a site, with the encoding of all sites."""
    among = make_exchange(site)
    name = f"site_{site.site}" if how.personal and not how.by else None
    loaded = among.of_site(read(site=name, exchange=among))
    task, rows = _task(loaded, how, among), [len(x) for x in loaded.shares.train]
    stream: Any = task.stream
    if how.batch_size is None:  # A full batch weights the workers of this site by itself.
        rows = [sum(rows) / len(rows)] * len(rows)
    else:  # The rows count in the mean of the updates, and not in the loss, whose scale Adam would undo.
        examples = {**stream.examples, "weight": np.ones_like(stream.examples["weight"])}
        stream = dataclasses.replace(stream, examples=examples)
    first = site.site * task.stream.workers
    report_of = task.report
    assert report_of is not None
    return task._replace(
        stream=stream,
        worker_weights=rows,
        metadata={**task.metadata, "workers": among.all_names(loaded.shares.names)},
        report=lambda params_of: report_of(lambda worker: params_of(first + worker)),
    )


def _task(
    loaded: Dataset,
    how: _Training,
    exchange: dataset.Exchange,
    *,
    first: int | None = None,
) -> Task:
    """Builds the task. `first` is the index of its first worker."""
    if loaded.notes:
        warn("; ".join(loaded.notes), stacklevel=4)
    names = [name for site in loaded.sites for name in site["names"]]
    examples = {"features": loaded.features, "label": loaded.targets}
    stream: Any = weighted_stream(
        examples,
        loaded.shares.train,
        rows=[count for site in loaded.sites for count in site["train"]],
        batch_size=how.batch_size,
        seed=how.seed,
    )
    goal, penalty = goal_of(loaded.label), how.penalty
    weights = _class_weights(loaded, exchange) if how.class_weights else None
    fitted, (head, body) = _model(
        loaded, goal, weights, how.trained, hidden=how.hidden, penalty=penalty
    )

    def predict(params: Params, features: Any) -> jax.Array:
        return goal.predict(fitted.outputs(params, features))

    test_examples = _test_examples(loaded, examples, first or 0)
    about_label = loaded.label.to_json() | {"values": list(loaded.label_values)}
    about = {"columns": loaded.columns.to_json(), "label": about_label, "workers": names}
    return Task(
        init=fitted.init,
        loss_fn=fitted.loss_fn,
        stream=stream,
        evaluations={"test": goal.evaluation(predict, test_examples, names, first)},
        check=partial(data.check_batch, classes=len(loaded.label.classes) or None),
        predict=predict,
        example=loaded.features[:1],
        metadata=about | ({"heads_by": how.by} if how.personal else {}),
        read=loaded.lines,
        frozen=() if how.trained is None else body,
        personal=head if how.personal else (),
        report=partial(
            report,
            loaded,
            predict,
            penalty=penalty,
            class_weights=weights,
            has_all_rows=exchange is dataset.alone,
        ),
        meaning=_meaning(loaded),
        max_loss_growth=10.0,  # A model that knows nothing has a loss near 1.
        not_private='its categories and scales come from its rows; declare them, and write schema="FILE"',
    )


def _meaning(loaded: Dataset) -> dict[str, Any]:
    """Computes `Task.meaning`. Floats are rounded, because their last digits depend on summation order."""

    def rounded(fields: Mapping[str, Any]) -> list[Any]:
        fields = {**fields, "unit": loaded.unit_checksums.get(fields["name"], fields["unit"])}
        return [float(f"{x:.9g}") if isinstance(x, float) else x for x in fields.values()]

    described = loaded.columns.described
    each = {f"column {x.name}": rounded(x._asdict())[1:] for x in described}
    return {
        "label": rounded(loaded.label.to_json()),
        "columns": [x.name for x in described],
        "missing": sorted(map(str, loaded.columns.missing)),
        **each,
    }


def _model(
    loaded: Dataset,
    goal: Goal,
    weights: np.ndarray | None,
    trained: Any,
    *,
    hidden: Sequence[int],
    penalty: float,
) -> tuple[Model, tuple[tuple[str, ...], tuple[str, ...]]]:
    """The model of a table, and the names of its head and its body."""

    def losses(outputs: jax.Array, targets: jax.Array) -> jax.Array:
        each = goal.losses(outputs, targets)
        return each if weights is None else each * jnp.asarray(weights, each.dtype)[targets]

    if trained is not None:
        hidden = [len(trained.params[f"Dense_{i}"]["bias"]) for i in range(len(trained.params) - 1)]
    drawn = model(len(loaded.columns.names), goal.outputs, losses, hidden=hidden, penalty=penalty)

    def init(key: jax.Array) -> Params:
        if trained is not None:
            return trained.params
        # A linear model starts at zero, because it gains nothing from random weights.
        return drawn.init(key) if hidden else optax.tree.zeros_like(drawn.init(key))

    return drawn._replace(init=init), _head_and_body(len(hidden))


def _class_weights(loaded: Dataset, exchange: dataset.Exchange) -> np.ndarray:
    """The class weights that make all classes count the same in the training rows of all processes."""
    if not loaded.label.classes:
        raise Refused(f"class_weights=True, but {loaded.label.name} is a number; leave it out")
    mine = np.bincount(
        loaded.targets[np.concatenate(loaded.shares.train)], minlength=len(loaded.label.classes)
    )
    counts = np.array(exchange("rows of classes", mine.tolist())).sum(axis=0)
    return counts.sum() / np.count_nonzero(counts) / np.maximum(counts, 1)


def _check_workers(by: str | None, workers: int | None, *, heads: bool) -> None:
    if by is not None and workers is not None:
        raise Refused(
            f"by={by!r} and workers={workers}: expected one of them, because by creates one worker for each "
            "name"
        )
    if heads and by is None:
        raise Refused('personal=True needs workers with rows of their own; write by="branch"')


def _head_and_body(hidden: int) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """The parameter names of the head and of the body, for a model with this many hidden layers."""
    if not hidden:
        return ("Dense_0/bias",), ("Dense_0/kernel",)
    return (f"Dense_{hidden}",), tuple(f"Dense_{i}" for i in range(hidden))


def _known(trained: Any) -> tuple[Columns, Label]:
    """How a trained model reads rows."""
    metadata = getattr(trained, "metadata", {})
    if not {"columns", "label"} <= {*metadata}:
        raise Refused(
            f'trained={trained!r} is not a tabular model; write jd.load_model("runs/table")'
        )
    return Columns.from_json(metadata["columns"]), Label.from_json(metadata["label"])


def _test_examples(loaded: Dataset, examples: dict[str, Any], first: int) -> dict[str, Any]:
    """The test rows: leaves [workers, examples, ...] if the workers have names, else [examples, ...]."""
    if not loaded.shares.names:
        (rows,) = loaded.shares.test
        test = {name: leaf[rows] for name, leaf in examples.items()}
        return {
            **test,
            "weight": np.ones(len(rows), np.float32),
            "worker": np.zeros(len(rows), np.int32),
        }
    most = max(rows for site in loaded.sites for rows in site["test"])
    test = data.deal(examples, loaded.shares.test, pad_to=most)
    shape = test["weight"].shape
    workers = np.arange(first, first + shape[0], dtype=np.int32)
    return {**test, "worker": np.broadcast_to(workers[:, None], shape)}


def _exchange(shared_columns: Collection[str], name: str, value: Any) -> list[Any]:
    """The `Exchange` between processes: all-gathers a JSON value, and rejects a timeout."""
    if name == dataset.KINDS:
        owner = f"process {coordinator.rank_and_size()[0]}"
        value = conceal_files(value, owner=owner, declared=shared_columns)
    if name == dataset.COLUMNS:
        value = {**value, "label": conceal_rare_classes(value["label"])}
    answers = coordinator.all_gather_json(name, value)
    if None in answers:
        raise Refused(
            f"process {answers.index(None)} has not read its files in time; start all processes again"
        )
    return answers


def _check_sites(
    sites: Sequence[Mapping[str, Any]], names: list[str], batch_size: int | None
) -> None:
    """Rejects processes whose workers cannot train together."""
    counts = [len(site["names"]) for site in sites]
    if len({*counts}) > 1:
        raise Refused(f"the files of the processes have {counts} workers: expected as many in each")
    if twice := [name for name in dict.fromkeys(names) if names.count(name) > 1]:
        raise Refused(
            f"several processes have rows of {twice[0]!r}: expected other workers in each"
        )
    if batch_size is None:
        raise Refused(
            "files_of_process=True needs the same number of rows per worker; write batch_size=32"
        )
