"""Reads and joins tables, splits them over workers, and fits the input encoding to the training rows."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np

from jaxdist.data.readers import table_files as files
from jaxdist.data.readers.cells import MISSING, Cells, Kind, from_texts
from jaxdist.data.readers.sheet import Sheet, finder, no_column
from jaxdist.data.readers.totals import without_totals
from jaxdist.data.readers.type_inference import (
    MANY,
    NAMES,
    Column,
    Locale,
    common_style,
    infer_types,
    mark_missing,
)
from jaxdist.errors import Refused
from jaxdist.tasks.tables import file_checks, fitting, held_out_checks, summary
from jaxdist.tasks.tables import label as labels
from jaxdist.tasks.tables.columns import Columns
from jaxdist.tasks.tables.concealment import (
    FEWEST,
    conceal,
    describe_undeclared,
    is_concealed,
    mark_personal_rows,
    may_be_personal,
)
from jaxdist.tasks.tables.held_out_rows import hold_out_rows
from jaxdist.tasks.tables.identifiers import (
    find_identifiers,
    rank_identifiers,
    read_named_identifiers,
)
from jaxdist.tasks.tables.joined import (
    Joined,
    common_kinds,
    common_unit,
    join,
    possible_kinds,
    with_names_of_first,
)
from jaxdist.tasks.tables.label import Label
from jaxdist.tasks.tables.label_values import LabelValue, find_label_values
from jaxdist.tasks.tables.workers import Shares, shares, strata_of, without_branches
from jaxdist.utils.result_warnings import ignore_warnings

# `exchange(name, value)` all-gathers a JSON value from the processes that read files of their own.
Exchange = Callable[[str, Any], list[Any]]
KINDS, COLUMNS = "kinds of columns", "columns of a table"  # the names of two exchanges


class Options(NamedTuple):
    """The options that cannot be inferred from the files; see `jd.tasks.table`.

    `has_other_owners` says whether other sites or processes have tables of their own.
    """

    drop: Sequence[str] = ()
    categories: Sequence[str] = ()
    missing: Sequence[str] = ()
    decimal: str | None = None
    day_first: bool | None = None
    encoding: str | None = None
    sheet: str | None = None
    has_other_owners: bool = False
    numbers: Sequence[str] = ()


class Dataset(NamedTuple):
    """Training and test rows of the workers of this process.

    Attributes:
      columns: turns rows into inputs.
      label: what to predict.
      features: float32 [rows, inputs].
      targets: see `labels.targets`.
      shares: the rows of the workers of this process.
      sites: the names and the row counts of each process's workers.
      notes: what the user should know of the files.
      lines: how they were read, see `summary.lines`.
      label_values: each class as the table writes it; see `find_label_values`.
      not_shareable: see `Task`.
      unit_checksums: by the name of a column, the checksum on which the sites have agreed for its unit.
    """

    columns: Columns
    label: Label
    features: np.ndarray
    targets: np.ndarray
    shares: Shares
    sites: list[dict[str, Any]]
    notes: list[str]
    lines: list[str]
    label_values: tuple[LabelValue, ...]
    not_shareable: str = ""
    unit_checksums: Mapping[str, str] = MappingProxyType({})


def alone(name: str, value: Any) -> list[Any]:
    """The `Exchange` for a single process that reads all files."""
    return [value]


def load(
    source: Any,
    label: str,
    *,
    test: Any = None,
    by: str | None,
    workers: int,
    site: str | None = None,
    seed: int,
    options: Options,
    exchange: Exchange = alone,
    is_shared: bool = False,
    known: tuple[Columns, Label] | None = None,
) -> Dataset:
    """Reads files, and fits the inputs to the training rows of all processes.

    Args:
      source: see `files.read`.
      label: the column to predict.
      test: files with the test rows. None holds out a part of the rows in `source`.
      by: the column that names the workers. None assigns the rows to `workers` workers at random.
      workers: see `by`.
      site: without `by`, the name of the only worker of this process, or None.
      seed: the seed of the split.
      options: how to read the files.
      exchange: gathers a value from all processes that have files of their own.
      is_shared: whether `exchange` sends at once, so that undeclared texts are rejected here.
      known: the inputs and the label of a trained model. None fits them to the data.
    """
    sheets, for_training = sheets_of(
        source, test, label, options, further_columns=[by] if by else []
    )
    branches = None
    if by is not None:
        sheets, branches = without_branches(sheets, by)
    elif site is not None:
        branches = from_texts([site], np.zeros(sum(sheet.rows for sheet in sheets), int))
    whole_sheets = sheets
    sheets = with_names_of_first(sheets, drop=options.drop)
    name = finder(sheets[0].columns)(label)
    if name is None:
        raise Refused(f"{label!r} is the label: choose another column for by or drop")
    if unknown := [x for x in options.numbers if finder(sheets[0].columns)(x) is None]:
        raise Refused(no_column(sheets[0].name, unknown, [*sheets[0].columns]))
    coded = _find_numeric_categories(source, sheets[0], name, options)
    with_coded = options._replace(categories=[*options.categories, *coded])
    joined, common = _joined(sheets, with_coded, exchange, name)
    cells = joined.columns[name]
    if cells.missing().all():
        raise Refused(f"{name} is empty in all rows; write the name of another column")
    nameless = np.zeros(0) if branches is None else (branches.values < 0) & ~cells.missing()
    if nameless.any():
        where = joined.place(int(nameless.argmax()))
        raise Refused(f"{where}: {by} is empty; write the name of the worker in every row")
    held_out = None if test is None else joined.file >= for_training
    if held_out is not None:
        held_out_checks.check_rows(joined, name, held_out)
    file_checks.check_hidden_labels(sheets[:for_training], cells, name=name)
    inputs = {column: x for column, x in joined.columns.items() if column != name}
    identifiers = []
    if known is None:
        identifiers = find_identifiers(
            inputs, drop=options.drop, categories=with_coded.categories, numbers=options.numbers
        )
    declared = [x for x in (*with_coded.categories, *options.numbers) if finder(inputs)(x)]
    named = read_named_identifiers(whole_sheets, options.drop, declared)
    persons = rank_identifiers({column: inputs[column] for column in identifiers} | named)
    strata = strata_of(cells)
    if held_out is None:
        used = [x for column, x in inputs.items() if column not in identifiers]
        held_out = hold_out_rows(used, strata, branches, seed=seed, identifiers=persons)
    elif test is not source or sheets[0].path:  # Whoever passes one frame twice wants no split.
        strata = np.where(held_out_checks.mark_tested_rows(joined, held_out), -1, strata)
    mine = shares(branches, strata, held_out, workers=workers, seed=seed)
    train = np.concatenate(mine.train)
    not_shareable = _describe_undeclared(joined.columns, name, options)
    if is_shared and not_shareable:
        raise Refused(not_shareable)
    protected = [x.cells for x in persons] if options.has_other_owners else []
    own_summaries = {}
    for column, x in inputs.items():
        if column in identifiers:
            own_summaries[column] = fitting.empty_summary(x, train) | {summary.IDENTIFIER: True}
        elif options.has_other_owners and may_be_personal(x, train):
            own_summaries[column] = fitting.empty_summary(x, train)
        else:
            is_personal = mark_personal_rows(x, train, protected)
            own_summaries[column] = fitting.summary(x, train[~is_personal])
    shared_rows = train[~mark_personal_rows(cells, train, protected)]
    sites = exchange(
        COLUMNS,
        {
            "names": mine.names,
            "train": [len(rows) for rows in mine.train],
            "test": [len(rows) for rows in mine.test],
            "label": labels.summary(cells, shared_rows),
            "missing": sorted(conceal(str(mark)) for mark in options.missing),
            "columns": own_summaries,
        },
    )
    if known is not None:
        loaded = _as_known(*known, sheets, joined, name, mine, sites)
        return loaded._replace(not_shareable=not_shareable)
    predicted = labels.label(name, common.units.get(name, ""), [site["label"] for site in sites])
    columns, notes = _fitted(sites, common, options)
    if without := int(cells.missing().sum()):
        notes.append(f"rows without {name} are left out: {without:,}")
    targets = labels.targets(cells, predicted)
    unknown = train[targets[train] < 0] if predicted.classes else train[:0]
    _, counts = np.unique(cells.values[np.intersect1d(unknown, shared_rows)], return_counts=True)
    if unknown.size and cells.kind == "text" and (counts < FEWEST).all():
        # The names of these classes have stayed at this site.
        mine = mine._replace(train=[rows[targets[rows] >= 0] for rows in mine.train])
        notes.append(
            f"rows of classes that are too rare to leave a site are left out: {unknown.size:,}"
        )
        if not all(map(len, mine.train)):
            raise Refused(
                f"a worker has only classes of {name} with fewer than five rows; give it more"
            )
    elif unknown.size:  # This is a site that joins later.
        raise Refused(
            f"{joined.place(int(unknown[0]))}: {name} is none of the classes of the sites that began the "
            f"training, {', '.join(predicted.classes)}; start all sites together in a new folder"
        )
    if test is not None:
        held_out_checks.check_targets(joined, predicted, targets, np.concatenate(mine.test))
    if predicted.classes:  # a class of a single row may be only among the test rows
        mine = mine._replace(test=[rows[targets[rows] >= 0] for rows in mine.test])
        if not any(map(len, mine.test)):
            raise Refused(f"each class of {name} has one row: expected several, some for testing")
    of_columns = {column: [site["columns"][column] for site in sites] for column in inputs}
    is_pooled = [site["columns"] for site in sites] != [own_summaries]
    pooled_rows = sum(sum(site["train"]) for site in sites) if is_pooled else 0
    lines = summary.lines(
        sheets, joined, predicted, targets, columns.described, of_columns, pooled_rows
    )
    features = columns.encode(inputs)
    label_values = find_label_values(sheets, predicted, targets)
    return Dataset(
        columns,
        predicted,
        features,
        targets,
        mine,
        sites,
        notes,
        list(lines),
        label_values,
        not_shareable=not_shareable,
        unit_checksums=common.unit_checksums,
    )


def _describe_undeclared(columns: Mapping[str, Cells], label: str, options: Options) -> str:
    find = finder(columns)
    declared = {find(name) for name in options.categories}
    names = [name for name, cells in columns.items() if cells.texts and name not in declared]
    return describe_undeclared(names, label=label, drop=options.drop, categories=options.categories)


def _find_numeric_categories(source: Any, sheet: Sheet, label: str, options: Options) -> list[str]:
    """The inputs that pandas has as unordered categories of numbers. Two values need only one input."""
    frames = source if isinstance(source, list | tuple) else [source]
    categorical = {
        str(name)
        for frame in frames
        if hasattr(frame, "select_dtypes")
        for name, dtype in frame.select_dtypes("category").dtypes.items()
        if not dtype.ordered and len(dtype.categories) > 2 and dtype.categories.dtype.kind in "iuf"
    }
    declared = finder([label, *options.categories, *options.numbers])
    return [name for name in sheet.columns if name in categorical and declared(name) is None]


def sheets_of(
    source: Any, test: Any, label: str, options: Options, *, further_columns: Sequence[str] = ()
) -> tuple[list[Sheet], int]:
    """The tables without their totals, and how many of them, from the first on, are for training."""
    optional = [*options.drop, *options.categories, *further_columns]
    read = partial(files.read, encoding=options.encoding, sheet=options.sheet, optional=optional)
    try:
        test_sheets = [] if test is None else read(test, [label], is_test=True)
        sheets = read(source, [label], test_files={x.path for x in test_sheets if x.path})
    except Refused as error:
        if f"has no column {label!r}" in str(error):
            held_out_checks.check_label_column(_read_any_columns(read, source, test), label)
        raise

    file_checks.warn_of_unread_partitions(sheets)
    for_training = len(sheets)
    sheets += test_sheets
    return [without_totals(x, finder(x.columns)(label) or "") for x in sheets], for_training


def _read_any_columns(read: Callable[..., list[Sheet]], source: Any, test: Any) -> list[Sheet]:
    """Reads all tables without asking for the label, to explain an error; empty if that fails too."""
    try:
        with ignore_warnings():
            test_sheets = [] if test is None else read(test, [], is_test=True)
            return read(source, []) + test_sheets
    except Refused:
        return []


def _as_known(
    columns: Columns,
    label: Label,
    sheets: Sequence[Sheet],
    joined: Joined,
    name: str,
    mine: Shares,
    sites: list[dict[str, Any]],
) -> Dataset:
    """Encodes the rows with a trained model's columns and label. `name` is the label column."""
    cells = joined.columns[name]
    if finder([name])(label.name) is None or (cells.kind != "number" and not label.classes):
        raise Refused(
            f"the trained model predicts {label.name}: expected that column as the label, as in its training"
        )
    targets = labels.targets(cells, label)
    if label.classes and (unknown := (targets < 0) & ~cells.missing()).any():
        raise Refused(
            f"{joined.place(int(unknown.argmax()))}: {name} is none of the classes of the trained model, "
            f"{', '.join(label.classes)}"
        )
    label_values = find_label_values(sheets, label, targets)
    return Dataset(
        columns, label, columns.of_sheets(sheets), targets, mine, sites, [], [], label_values
    )


class _Common(NamedTuple):
    """What the files of all processes have in common.

    Attributes:
      kinds: the type of each column, by its name.
      units: the unit of each numeric column.
      style: how numbers and dates are written.
      unit_checksums: see `Dataset`.
    """

    kinds: dict[str, Kind]
    units: dict[str, str]
    style: Locale
    unit_checksums: Mapping[str, str] = MappingProxyType({})


def _joined(
    sheets: Sequence[Sheet], options: Options, exchange: Exchange, label: str
) -> tuple[Joined, _Common]:
    """Joins this process's files, with the column types on which all processes agree."""
    given = Locale(options.decimal, options.day_first)
    find = finder(sheets[0].columns)
    if unknown := [name for name in options.categories if find(name) is None]:
        raise Refused(no_column(sheets[0].name, unknown, [*sheets[0].columns]))
    forced = {find(name) or "" for name in options.categories}
    possible: list[dict[str, Column]] = []
    reported = []
    for sheet in sheets:
        columns, style = infer_types(
            sheet.columns,
            sheet.place,
            style=given,
            missing=options.missing,
            label=label,
            categories=forced,
        )
        if options.has_other_owners and label in forced:
            columns[label] = _drop_mark_classes(columns[label])
        possible.append(columns)
        kinds = {name: possible_kinds(column) for name, column in columns.items()}
        reported.append([sheet.name, kinds, {name: x.unit for name, x in columns.items()}, style])
    common = common_to(exchange(KINDS, reported), label)

    # A process knows the unit behind a checksum only if its own files have it.
    own_units = {
        conceal(x.unit): x.unit for columns in possible for x in columns.values() if x.unit
    }
    checksums = {name: unit for name, unit in common.units.items() if is_concealed(unit)}
    units = common.units | {name: own_units.get(x, "") for name, x in checksums.items()}
    common = common._replace(units=units, unit_checksums=checksums)
    return join(sheets, possible, common.kinds), common


def _drop_mark_classes(label: Column) -> Column:
    """A site must declare its label to send the classes, and does not mean by it that NA is one."""
    marks = MISSING - NAMES
    classes = [text for text in label.cells.texts if text.casefold() in marks]
    if not classes:
        return label
    return label._replace(cells=mark_missing(label.cells, marks), marks=(*label.marks, *classes))


def common_to(sites: Sequence[Any], label: str) -> _Common:
    """What the files of all processes have in common, from the summary that each has sent."""
    files_of_all = [file for site in sites for file in site]
    possible = [(name, kinds) for name, kinds, _, _ in files_of_all]
    kinds = common_kinds(possible)
    # a 0/1 label keeps 0 and 1 as class names
    if all("number" in x.get(label, ()) for _, x in possible):
        kinds[label] = "number"
    units = {
        name: common_unit(name, [(file, of_file[name]) for file, _, of_file, _ in files_of_all])
        for name, kind in kinds.items()
        if kind == "number"
    }
    return _Common(kinds, units, common_style(Locale(*style) for *_, style in files_of_all))


def _fitted(
    sites: Sequence[Mapping[str, Any]], common: _Common, options: Options
) -> tuple[Columns, list[str]]:
    """Fits the input encoding to the summaries of all processes. Also returns notes for the user."""
    features, notes = [], []
    for name in sites[0]["columns"]:
        summaries = [site["columns"][name] for site in sites]
        if any(summary.IDENTIFIER in x for x in summaries):
            continue
        feature = fitting.feature(name, common.units.get(name, ""), summaries)
        if feature is not None:
            features.append(feature)
        different = max(x.get("different", 0) for x in summaries)
        if different > (most := len(feature.texts) if feature else 0) and different > MANY:
            if most:
                notes.append(
                    f"{name} has {different:,} texts, of which the {most} most frequent count"
                )
            else:
                notes.append(f"{name} has too many different texts: it is left out")
    if not features:
        raise Refused(
            "no column besides the label differs between rows: expected one or more with five training rows"
        )
    return Columns(tuple(features), common.style, tuple(options.missing)), notes
