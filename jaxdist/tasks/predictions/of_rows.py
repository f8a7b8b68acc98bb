"""Predictions for the rows of a table: from their columns, or from a text in each."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jaxdist.data.readers.cells import Cells
from jaxdist.data.readers.dates import day
from jaxdist.data.readers.numerals import numeral
from jaxdist.data.readers.sheet import finder
from jaxdist.data.readers.type_inference import (
    CODE,
    TRUTH,
    Locale,
    infer_types,
    value_of,
    without_marks,
)
from jaxdist.errors import Refused
from jaxdist.tasks.language_modeling import text_models
from jaxdist.tasks.predictions import new_rows
from jaxdist.tasks.predictions.new_rows import NewRows
from jaxdist.tasks.predictions.results import Results, spread
from jaxdist.tasks.tables import label as labels
from jaxdist.tasks.tables import predicting
from jaxdist.tasks.tables.columns import Columns, Feature
from jaxdist.tasks.tables.joined import WORDS, same_unit
from jaxdist.tasks.tables.label import Label
from jaxdist.tasks.tables.predicting import BATCH, outputs_of


class Options(NamedTuple):
    """The options that cannot be inferred from the files; see `jaxdist predict`."""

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
    columns = predicting.columns_of(model, decimal=options.decimal, day_first=options.day_first)
    label = Label.from_json(model.metadata["label"])
    names = [x.name for x in columns.described]
    table = new_rows.read(path, names, encoding=options.encoding, sheet=options.sheet)
    new_rows.mark_totals(table)
    for feature in columns.described:
        _mark_unreadable(table, feature, columns)
    for row in np.array(table.readable(), int)[_missing(table, columns).all(0)]:
        table.problems[row] = "all inputs of the model are missing"
    rows, count = table.readable(), len(table.numbers)
    if not rows:
        raise Refused(
            f"no row of {table.name} can be read; row {table.numbers[0]}: {table.problems[0]}"
        )
    if missing := predicting.missing_branches(model, table.name, table.columns):
        raise Refused(f"{missing}; write --worker {model.metadata['workers'][0]}")
    by = finder(table.columns)(predicting.heads_by(model)) if predicting.heads_by(model) else None
    sheet = table.sheet([*names, by] if by and not finder(names)(by) else names, rows)
    outputs, remarks = predicting.predicted(model, columns, sheet, head_of)
    problems = [*table.problems]
    for row, remark in zip(rows, remarks, strict=True):
        problems[row] = remark
    truth, unknown = _truth(table, label, columns.style, columns.missing) if judged else ((), ())
    ids, stored = table.ids(without=names)
    return Results(ids, problems, spread(outputs, rows, count), label, truth, unknown, stored)


def of_texts(model: Any, path: Path, options: Options, *, judged: bool) -> Results:
    """The ratings or translations of the texts in a column, or in the lines of a .txt."""
    is_rating = "label" in model.metadata
    label = (
        Label.from_json(model.metadata["label"]) if is_rating else Label(_language(model, options))
    )
    trained = model.metadata.get("text")
    if path.suffix.lower() == ".txt" and options.column is None:
        table, column, remark = new_rows.lines(path, "text", encoding=options.encoding), "text", ""
    else:
        read = partial(new_rows.read, path, encoding=options.encoding, sheet=options.sheet)
        table = read([options.column]) if options.column else read([], liked=trained)
        column, remark = (options.column, "") if options.column else _column(table, trained, label)
    texts, unknown = table.column(column), ()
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
        truth, unknown = _truth(table, label, Locale(options.decimal), ()) if judged else ((), ())
    else:
        outputs = _translated(model, table, texts, label.name)
        truth = [text.strip() or None for text in table.column(label.name)] if judged else ()
    ids, stored = table.ids(without=())
    problems = [problem or remark for problem in table.problems]
    return Results(ids, problems, outputs, label, truth, unknown, stored)


def _column(table: NewRows, trained: str | None, label: Label) -> tuple[str, str]:
    """Chooses the column that holds the texts, and returns it with a remark if the choice is a guess.

    Raises:
      Refused: the table lacks the column of the training, and has several others with words.
    """
    find = finder(table.columns)
    if trained and (name := find(trained)):
        return name, ""
    others = [name for name in table.columns if name != find(label.name)] or [*table.columns]
    worded = [x for x in others if any(map(str.isalpha, "".join(table.columns[x])))] or others
    longest = max(worded, key=lambda x: sum(map(len, table.columns[x])))
    if len(worded) == 1:
        lacks = f"there is no column {trained}: predicted from the column {longest}"
        return longest, lacks if trained else ""
    if trained:
        raise Refused(
            f"the model was trained on the column {trained!r}, and {table.name} has "
            f"{', '.join(worded[:10]):.300}: name the one with the texts, as by --column {longest[:60]!r}"
        )
    # Earlier releases did not record the column.
    return (
        longest,
        f"predicted from the column {longest}, which has the most characters: see --column",
    )


def _language(model: Any, options: Options) -> str:
    known = model.metadata["workers"]
    language = options.language or (known[0] if len(known) == 1 else "")
    if language not in known:
        raise Refused(f"the model translates into {', '.join(known)}; write --language {known[0]}")
    return language


def _translated(model: Any, table: NewRows, texts: list[str], language: str) -> list[Any]:
    from jaxdist.tasks.language_modeling import subwords
    from jaxdist.tasks.machine_translation.translation_task import translate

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
    """Marks rows in `table.problems` whose cell does not have the type that the column had in training."""

    def fits(text: str) -> bool:
        if feature.kind == "number":
            number = None if CODE.fullmatch(text) else numeral(text)
            return number is not None and (
                number.point == 0
                or same_unit(feature.unit, number.unit or (None if table.values else ""))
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
                f"{feature.name} holds {text!r:.80}: expected {WORDS[feature.kind]}"
            )


def _missing(table: NewRows, columns: Columns) -> np.ndarray:
    """Which cells of the readable rows are missing: bool `[columns of the model, rows]`."""
    rows = table.readable()
    each = (without_marks(table.cells(x.name, rows), columns.missing) for x in columns.described)
    return np.array([cells.missing() for cells in each], bool)


def _truth(
    table: NewRows, label: Label, style: Locale, missing: tuple[str, ...]
) -> tuple[list[Any], list[str]]:
    """Returns each row's true label (None if missing or unknown to the model), and the unknown labels."""
    rows = table.readable()
    sheet = table.sheet([label.name], rows)
    column = infer_types(
        sheet.columns, sheet.place, style=style, missing=missing, label=label.name
    )[0][label.name]
    kind = "yes_no" if label.classes == ("no", "yes") else "number"
    values = column.kinds.get(kind)
    if not label.classes:
        if not isinstance(values, np.ndarray):
            raise (
                values
                or column.not_text
                or Refused(f"{label.name} of {table.name} holds no numbers")
            )
        return spread([None if np.isnan(x) else x for x in values], rows, len(table.numbers)), []
    cells = Cells(kind, values) if isinstance(values, np.ndarray) else column.cells
    targets = labels.targets(cells, label)
    odd = np.flatnonzero((targets < 0) & ~cells.missing()).tolist()
    truth = spread([None if x < 0 else x for x in targets], rows, len(table.numbers))
    return truth, [predicting.shown(cells, row) for row in odd]
