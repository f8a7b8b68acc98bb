"""Predictions for the rows of a table: from their columns, or from a text in each."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jaxdist.errors import Refused
from jaxdist.fields.predictions import new_rows
from jaxdist.fields.predictions.new_rows import NewRows
from jaxdist.fields.predictions.results import BATCH, Results, outputs_of, spread
from jaxdist.fields.tables import label as labels
from jaxdist.fields.tables.columns import FARTHEST, Columns, Feature
from jaxdist.fields.tables.joined import WORDS, same_unit
from jaxdist.fields.tables.label import Label
from jaxdist.fields.text import text_models
from jaxdist.reading.cells import Cells, plain, spelling
from jaxdist.reading.dates import day
from jaxdist.reading.meaning import CODE, TRUTH, Style, as_names, meanings, value_of, without_marks
from jaxdist.reading.numerals import numeral
from jaxdist.reading.sheet import finder


class Options(NamedTuple):
    """What files do not tell; see `jaxdist predict`."""

    column: str | None = None
    language: str | None = None
    encoding: str | None = None
    sheet: str | None = None
    decimal: str | None = None
    day_first: bool | None = None


def of_table(
    model: Any, path: Path, options: Options, *, head_of: Callable[[str], Any] | None, judged: bool
) -> Results:
    """The predictions of a model of `jd.tasks.table`; see `predicted`."""
    columns, label = (
        Columns.from_json(model.metadata["columns"]),
        Label.from_json(model.metadata["label"]),
    )
    day_first = columns.style.day_first if options.day_first is None else options.day_first
    columns = columns._replace(style=Style(options.decimal or columns.style.decimal, day_first))
    names = [x.name for x in columns.described]
    table = new_rows.read(path, names, encoding=options.encoding, sheet=options.sheet)
    for feature in columns.described:
        _mark_unreadable(table, feature, columns)
    for row in np.array(table.readable(), int)[_missing(table, columns).all(0)]:
        table.problems[row] = "all inputs of the model are missing"
    rows, count = table.readable(), len(table.numbers)
    if not rows:
        raise Refused(
            f"no row of {table.name} can be read; row {table.numbers[0]}: {table.problems[0]}"
        )
    inputs = columns.of_sheets([table.sheet(names, rows)])
    outputs, problems = spread(outputs_of(model, inputs), rows, count), [*table.problems]
    for row, remark in _remarks(table, columns, inputs):
        problems[row] = problems[row] or remark
    if head_of is not None and (by := model.metadata.get("heads_by")):
        branches = _branches(table, by, rows, model.metadata["workers"])
        for branch in dict.fromkeys(branches):
            mine = [i for i, name in enumerate(branches) if name == branch]
            head = head_of(branch) if branch else None
            for i, output in zip(mine, outputs_of(head or model, inputs[mine]), strict=True):
                outputs[rows[i]] = output
                if not head:
                    problems[rows[i]] = (
                        f"there is no head for its {by}: predicted with the mean of all heads"
                    )
    truth = _truth(table, label, columns.style, columns.missing) if judged else ()
    return Results(table.ids(without=names), problems, outputs, label, truth)


def of_texts(model: Any, path: Path, options: Options, *, judged: bool) -> Results:
    """The ratings or translations of the texts in a column, or in the lines of a .txt."""
    is_rating = "label" in model.metadata
    label = (
        Label.from_json(model.metadata["label"]) if is_rating else Label(_language(model, options))
    )
    if path.suffix.lower() == ".txt" and options.column is None:
        table = new_rows.lines(path, "text", encoding=options.encoding)
    else:
        wanted = [options.column] if options.column else []
        table = new_rows.read(path, wanted, encoding=options.encoding, sheet=options.sheet)
    others = [name for name in table.columns if name != finder(table.columns)(label.name)] or [
        *table.columns
    ]
    texts = table.column(
        options.column or max(others, key=lambda x: sum(map(len, table.columns[x])))
    )
    for i in table.readable():
        table.problems[i] = "" if texts[i].strip() else "it has no text"
    if is_rating:
        rows = table.readable()
        inputs = (
            text_models.encode([texts[i] for i in rows], model.metadata["inputs"])
            if rows
            else np.zeros(0)
        )
        outputs = spread(outputs_of(model, inputs), rows, len(texts))
        truth = _truth(table, label, Style(options.decimal), ()) if judged else ()
    else:
        outputs = _translated(model, table, texts, label.name)
        truth = [text.strip() or None for text in table.column(label.name)] if judged else ()
    return Results(table.ids(without=()), table.problems, outputs, label, truth)


def _language(model: Any, options: Options) -> str:
    known = model.metadata["workers"]
    language = options.language or (known[0] if len(known) == 1 else "")
    if language not in known:
        raise Refused(f"the model translates into {', '.join(known)}; write --language {known[0]}")
    return language


def _translated(model: Any, table: NewRows, texts: list[str], language: str) -> list[Any]:
    from jaxdist.fields.text import subwords
    from jaxdist.fields.translation.translation_task import translate

    known = subwords.from_json(model.metadata["subwords"])
    for i in table.readable():
        try:
            known.sources([texts[i]])
        except Refused:
            table.problems[i] = f"it has more than {known.length} subwords"
    rows = table.readable()
    batches = (
        [texts[i] for i in rows[begin : begin + BATCH]] for begin in range(0, len(rows), BATCH)
    )
    return spread(
        [x for batch in batches for x in translate(model, batch, to=language)], rows, len(texts)
    )


def _mark_unreadable(table: NewRows, feature: Feature, columns: Columns) -> None:
    """Notes the rows whose cell is not of the kind that the column had in training."""

    def fits(text: str) -> bool:
        if feature.kind == "number":
            number = None if CODE.fullmatch(text) else numeral(text)
            return number is not None and (
                number.point == 0
                or same_unit(feature.unit, number.unit or (None if table.is_typed else ""))
            )
        return (
            day(text) is not None
            if feature.kind == "date"
            else text.casefold() in TRUTH or value_of(text) in (0, 1)
        )

    if feature.kind == "text" or not table.readable():
        return
    rows = table.readable()
    cells = without_marks(table.cells(feature.name, rows), columns.missing)
    if cells.kind == "text":
        odd = [code for code, text in enumerate(cells.texts) if not fits(text)]
        for i in np.flatnonzero(np.isin(cells.values, odd)):
            text = cells.texts[cells.values[i]]
            table.problems[rows[i]] = (
                f"{feature.name} holds {text!r}: expected {WORDS[feature.kind]}"
            )


def _missing(table: NewRows, columns: Columns) -> np.ndarray:
    """Which cells of the readable rows are missing: bool `[columns of the model, rows]`."""
    rows = table.readable()
    each = (without_marks(table.cells(x.name, rows), columns.missing) for x in columns.described)
    return np.array([cells.missing() for cells in each], bool)


def _remarks(table: NewRows, columns: Columns, inputs: np.ndarray) -> Iterator[tuple[int, str]]:
    """The readable rows with a cell unlike those of the training, and what the model takes for it."""
    begin, rows = 0, table.readable()
    for feature, missing in zip(columns.described, _missing(table, columns), strict=True):
        if feature.kind == "text":
            odd = ~inputs[:, begin : begin + len(feature.texts)].any(1) & ~missing
            why = "is not a category that the model knows: predicted without it"
        else:
            odd = np.abs(inputs[:, begin]) >= FARTHEST
            why = f"is far outside the training data: predicted as {FARTHEST:g} deviations from the mean"
        texts = table.column(feature.name)
        for i in np.flatnonzero(odd):
            yield rows[i], f"{feature.name} {table.written(texts[rows[i]])!r} {why}"
        for i in () if feature.missing else np.flatnonzero(missing):
            yield (
                rows[i],
                f"{feature.name} is missing, which it never was in training: predicted without it",
            )
        begin += len(feature.inputs())


def _branches(table: NewRows, by: str, rows: list[int], workers: list[str]) -> list[str]:
    """The worker of each row; empty if it has none."""
    if finder(table.columns)(by) is None and by != "file":
        raise Refused(
            f"each {by} has its own head, and {table.name} has no such column; write --worker {workers[0]}"
        )
    known = {spelling(name): name for name in workers}
    if finder(table.columns)(by) is None:
        return [known.get(spelling(Path(table.name).stem), "")] * len(rows)
    cells = as_names(table.cells(by, rows))
    names = [*(known.get(spelling(plain(x).replace("/", "-")), "") for x in cells.texts), ""]
    return [names[code] for code in cells.values]


def _truth(table: NewRows, label: Label, style: Style, missing: tuple[str, ...]) -> list[Any]:
    """The label of each row; None if it has none that the model knows."""
    rows = table.readable()
    sheet = table.sheet([label.name], rows)
    column = meanings(sheet.columns, sheet.place, style=style, missing=missing, label=label.name)[
        0
    ][label.name]
    kind = "yes_no" if label.classes == ("no", "yes") else "number"
    values = column.kinds.get(kind)
    if not label.classes:
        if not isinstance(values, np.ndarray):
            raise (
                values
                or column.not_text
                or Refused(f"{label.name} of {table.name} holds no numbers")
            )
        return spread([None if np.isnan(x) else x for x in values], rows, len(table.numbers))
    cells = Cells(kind, values) if isinstance(values, np.ndarray) else column.cells
    return spread(
        [None if x < 0 else x for x in labels.targets(cells, label)], rows, len(table.numbers)
    )
