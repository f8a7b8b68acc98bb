"""Encodes and splits a table by its schema, so that no row affects the example that another one becomes."""

import hashlib
import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from jaxdist.data import split
from jaxdist.data.readers.sheet import Sheet, finder
from jaxdist.data.readers.type_inference import Locale, infer_types, value_of
from jaxdist.errors import Refused
from jaxdist.storage.toml_options import format_key
from jaxdist.tasks.tables import schema as schemas
from jaxdist.tasks.tables.columns import Columns, Feature
from jaxdist.tasks.tables.dataset import Dataset, Options, sheets_of
from jaxdist.tasks.tables.held_out_rows import MOST
from jaxdist.tasks.tables.identifiers import names_person, read_repeated
from jaxdist.tasks.tables.label import Label
from jaxdist.tasks.tables.persons import Persons, group_rows, identify_persons
from jaxdist.tasks.tables.summary import shown
from jaxdist.tasks.tables.workers import Shares


class DeclaredTable(NamedTuple):
    """A table, its persons if the schema names their column, and its `Task.privacy_unit`."""

    dataset: Dataset
    persons: Persons | None
    unit: str


def load(
    source: Any, label: str, schema: Any, *, test: Any, workers: int, seed: int, options: Options
) -> DeclaredTable:
    """As `dataset.load`. Only the `notes` depend on the values in the rows, and they stay at the site."""
    features = {x.name: x for x in schemas.features_of(schema)}
    if (name := finder(features)(label)) is None:
        raise Refused(
            f'the schema lacks the label {label}; add a line such as {format_key(label)} = ["no", "yes"]'
        )
    target = _as_label(features.pop(name))
    person = schemas.find_person_column(schema)
    identifiers = [person.name] if person else []
    sheets, for_training = sheets_of(
        source, test, label, options, further_columns=[*features, *identifiers]
    )
    columns = Columns(
        (*features.values(),), Locale(options.decimal, options.day_first), (*options.missing,)
    )
    # Here every column has an input that marks its missing values.
    marked = [x._replace(missing=True) for x in (*columns.described, target)]
    every = columns._replace(described=(*marked,)).of_sheets(sheets)
    for sheet in sheets:
        _check_locale(sheet, marked, options)
    *inputs, labels = blocks = np.split(
        every, np.cumsum([len(x.inputs()) for x in marked])[:-1], axis=1
    )
    files = np.repeat(np.arange(len(sheets)), [x.rows for x in sheets])
    if target.texts and (unknown := ~labels.any(1)).any():
        row = int(unknown.argmax())
        where = sheets[files[row]].place(row - int(np.searchsorted(files, files[row])))
        raise Refused(
            f"{where}: {name} is none of the classes in the schema, {shown(target.texts)}"
        )
    mine = _shares(labels[:, -1] == 0, files >= for_training, workers=workers, seed=seed)
    notes = [
        *_outside(marked, blocks),
        *_find_loose_range(target, labels),
        *_multiline_cells(sheets),
        *_left_out(
            sheets, marked, [*options.drop, *identifiers], int(np.count_nonzero(labels[:, -1]))
        ),
    ]

    persons = None
    size = f"{len(files):,} rows"
    if person is None:
        unit = "row"
        _check_tables_differ(sheets[:for_training], every)
        _check_rows_are_persons(sheets[:for_training], marked)
    else:
        unit = f"person (all rows with the same {person.name})"
        # Test rows need no person. If they have one, it reveals an overlap with the training rows.
        has_test_persons = all(finder(x.columns)(person.name) for x in sheets[for_training:])
        identified = sheets if has_test_persons else sheets[:for_training]
        owners = identify_persons(identified, person.name, options.missing)
        test_owners = owners[np.count_nonzero(files < for_training) :]
        persons = group_rows(person, owners, np.sort(np.concatenate(mine.train)))
        size += f"; {len(persons.counts):,} persons by {person.name} are trained on, with up to "
        size += f"{person.rows} rows of each in a step"
        shared = np.intersect1d(test_owners, owners[persons.rows[persons.starts]])
        if len(shared):
            raise Refused(
                f"persons with both training and test rows: {len(shared):,}; "
                "the test metrics have no noise, so give each person to one side; to evaluate on these rows "
                f"all the same, remove the column {person.name} from the test table"
            )

    dataset = Dataset(
        columns._replace(style=Locale(options.decimal or ".", options.day_first)),
        Label(name, target.texts, target.mean, target.deviation, target.unit),
        np.concatenate(
            [x[:, : len(f.inputs())] for f, x in zip(features.values(), inputs, strict=True)], 1
        ),
        labels[:, :-1].argmax(1).astype(np.int32) if target.texts else labels[:, 0],
        mine,
        sites=[{"names": (), "train": [*map(len, mine.train)], "test": [*map(len, mine.test)]}],
        notes=notes,
        lines=[size, f"{name}: predicted, {_declared(target)}"]
        + [f"{x.name}: {_declared(x)}" for x in features.values()],
        label_values=schemas.list_declared_values(schema, target),
    )
    return DeclaredTable(dataset, persons, unit)


def derive_clip_norm(columns: Columns, label: Label, hidden: Sequence[int]) -> float:
    """The length of the gradient of a typical row that is predicted wrongly, from the schema alone.

    A smaller norm would shorten the gradients of a rare class, and not those of a frequent one. The gradient
    of a layer is its error times its inputs. The intercept and each column have a mean square of 1, and a
    hidden unit starts with about a half.
    """
    squared_inputs = 1 + len(columns.described) + sum(hidden) / 2
    if not label.classes:
        # In deviations of the declared range, of which real values fill only a part. Longer gradients are
        # clipped on both sides, as by a Huber loss.
        error = 0.5
    elif len(label.classes) == 2:
        error = 1.0
    else:
        error = math.sqrt(2)
    return round(error * math.sqrt(squared_inputs), 1)


def _find_loose_range(target: Feature, labels: np.ndarray) -> Iterator[str]:
    """The noise in a prediction grows with the declared range of a numeric label."""
    values = labels[labels[:, -1] == 0, 0]
    if target.texts or len(values) < 100:
        return
    share = np.ptp(values) / math.sqrt(12)  # That is the length of a range, in its deviations.
    if share < 0.25:
        yield (
            f"{target.name} fills only {share:.0%} of its range in the schema, which makes private "
            "predictions needlessly noisy; declare a tighter range if one is known without these data"
        )


def _check_tables_differ(sheets: Sequence[Sheet], encoded: np.ndarray) -> None:
    names: dict[bytes, str] = {}
    start = 0
    for sheet in sheets if len(sheets) > 1 else ():
        digest = hashlib.sha256(
            np.ascontiguousarray(encoded[start : start + sheet.rows]).data
        ).digest()
        if digest in names and sheet.rows > 1:
            raise Refused(
                f"{sheet.name} repeats the rows of {names[digest]}, and an epsilon holds only for one copy; "
                "leave it out, or name the person in the schema, as in patient = {person = true}"
            )
        names[digest] = sheet.name
        start += sheet.rows


def _check_rows_are_persons(sheets: Sequence[Sheet], features: Sequence[Feature]) -> None:
    is_input = finder([x.name for x in features])
    names = [name for name in sheets[0].columns if names_person(name) and not is_input(name)]
    name = next(iter(read_repeated(sheets, names)), None)
    if name is not None:
        raise Refused(
            f"several rows have the same {name}, and the epsilon would hold only for one row of a person; "
            f"write {format_key(name)} = {{person = true}} in the schema, or to protect single rows, remove "
            "that column from the table"
        )


def _shares(has_label: np.ndarray, is_test: np.ndarray, *, workers: int, seed: int) -> Shares:
    """No rows are held out, because a row that moved in a sorted file would change which others are."""
    train = np.flatnonzero(has_label & ~is_test)
    evaluated = (
        np.flatnonzero(has_label & is_test) if is_test.any() else train[:: len(train) // MOST + 1]
    )
    if not (len(train) and len(evaluated)):
        raise Refused(
            "the label is empty in all training rows or in all test rows: expected some with one"
        )
    return Shares((), [train[x] for x in split.iid(len(train), workers, seed=seed)], [evaluated])


def _as_label(feature: Feature) -> Feature:
    if feature.kind == "date" or len(feature.texts) == 1 or feature.missing:
        raise Refused(
            f"the label {feature.name} in the schema: expected two or more classes, or a range of numbers"
        )
    # The second of two classes is the positive one.
    is_reversed = [*map(value_of, feature.texts)] == [1, 0]
    return feature._replace(texts=feature.texts[::-1]) if is_reversed else feature


def _check_locale(sheet: Sheet, features: Sequence[Feature], options: Options) -> None:
    """Rejects a column whose own cells would decide how its other cells are read."""
    find = finder(sheet.columns)
    for feature in (x for x in features if x.kind != "text"):
        cells = {feature.name: sheet.columns[find(feature.name) or ""]}
        decimal, day_first = infer_types(
            cells, sheet.place, style=Locale(), missing=options.missing
        )[1]
        if feature.kind == "number" and decimal not in (None, options.decimal or "."):
            wanted = f"decimal={decimal!r}"
        elif feature.kind == "date" and day_first not in (None, options.day_first):
            wanted = f"day_first={day_first}"
        else:
            continue
        raise Refused(
            f"{sheet.name}: with a schema, the way in which {feature.name} is written is not taken from its "
            f"rows; write {wanted}"
        )


def _outside(features: Sequence[Feature], blocks: Sequence[np.ndarray]) -> Iterator[str]:
    for feature, block in zip(features, blocks, strict=True):
        if feature.texts and (count := np.count_nonzero(~block.any(1))):
            yield f"rows whose {feature.name} is no category of the schema: {count:,}"
        if not feature.texts and (
            count := np.count_nonzero(abs(block[:, 0]) > 1.0001 * schemas.ENDS)
        ):
            yield f"rows whose {feature.name} is outside the range of the schema: {count:,}"


def _multiline_cells(sheets: Sequence[Sheet]) -> Iterator[str]:
    for sheet in sheets:
        for name, cells in sheet.columns.items():
            if breaks := max((text.count("\n") for text in cells.texts), default=0):
                yield (
                    f"{sheet.name}: a cell of {name} spans {breaks + 1:,} lines; if stray quotes cause that, "
                    "the rows between them are lost"
                )


def _left_out(
    sheets: Sequence[Sheet], features: Sequence[Feature], drop: Sequence[str], unlabeled: int
) -> Iterator[str]:
    known = finder([*(x.name for x in features), *drop])
    if unused := dict.fromkeys(name for x in sheets for name in x.columns if known(name) is None):
        yield f"columns that the schema lacks are left out: {shown([*unused])}"
    if both := [x.name for x in features if finder(drop)(x.name)]:
        raise Refused(f"{both[0]} is in drop and in the schema: remove it from one of them")
    yield from (f"{name}: left out, {why}" for x in sheets for name, why in x.left_out.items())
    if unlabeled:
        yield f"rows without {features[-1].name} are left out: {unlabeled:,}"


def _declared(feature: Feature) -> str:
    if feature.texts:
        return f"declared as {shown(feature.texts)}"
    ends = (
        round(feature.mean + sign * schemas.ENDS * feature.deviation, 9) + 0.0 for sign in (-1, 1)
    )
    low, high = (np.datetime64(round(x), "D") if feature.kind == "date" else f"{x:g}" for x in ends)
    return f"declared from {low} to {high}"
