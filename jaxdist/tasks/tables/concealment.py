"""Keeps undeclared texts, and the values of single persons, out of what leaves a site or a process."""

import hashlib
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import numpy as np

from jaxdist.data.readers.cells import Cells, Kind
from jaxdist.data.readers.sheet import finder
from jaxdist.data.readers.type_inference import MANY

CHECKSUM = "(checksum "
# A site shares no statistic of fewer training rows than this, because a mean could reveal a single row, and a
# string could be a person's name.
FEWEST = 5


def describe_undeclared(
    names: Sequence[str], *, label: str, drop: Sequence[str], categories: Sequence[str]
) -> str:
    """The error for columns of texts that are neither dropped nor declared; empty if there are none."""
    if not names:
        return ""
    problem = "texts leave a site only if their column is declared"
    sending = f"categories={[*categories, *names]} to send"
    inputs = [name for name in names if name != label]
    if not inputs:
        return f"{problem}: write {sending} the classes of the label to the other sites"

    dropping = f"drop={[*drop, *inputs]}"
    if label in names:
        dropping += f" categories={[*categories, label]}"
    return (
        f"{problem}: write {dropping} to leave these columns out, or {sending} their texts to the other "
        f"sites; each of {', '.join(map(repr, inputs))} needs one of the two"
    )


def conceal(text: str) -> str:
    """A checksum by which sites compare a text. A sign such as % is its own.

    >>> conceal("%"), conceal("months"), conceal(conceal("months"))
    ('%', '(checksum 16837433)', '(checksum 16837433)')
    """
    if len(text) <= 1 or is_concealed(text):
        return text
    digest = hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()
    return f"{CHECKSUM}{digest[:8]})"


def is_concealed(text: str) -> bool:
    """Whether a text is a checksum of `conceal`."""
    return text.startswith(CHECKSUM)


def conceal_rare_classes(label: Mapping[str, Any]) -> dict[str, Any]:
    """The summary of a label without the texts of a few rows, which may be those of one person.

    >>> conceal_rare_classes({"kind": "text", "classes": {"flu": 40, "rabies": 1}})["classes"]
    {'flu': 40}
    """
    if label["kind"] != "text":
        return dict(label)
    return {**label, "classes": {x: n for x, n in label["classes"].items() if n >= FEWEST}}


def mark_personal_rows(cells: Cells, rows: np.ndarray, persons: Sequence[Cells]) -> np.ndarray:
    """Marks those of some rows whose text, or whose column of numbers, only a few persons have.

    >>> texts = Cells("text", np.array([0] * 5 + [1] * 5), ["flu", "rabies"])
    >>> patients = Cells("number", np.array([1.0, 2, 3, 4, 5, 6, 6, 6, 6, 6]))
    >>> mark_personal_rows(texts, np.arange(10), [patients]).nonzero()[0].tolist()
    [5, 6, 7, 8, 9]
    """
    has_value = ~cells.missing()[rows]
    groups = np.where(has_value, cells.values[rows] + 1 if cells.kind == "text" else 1, 0)
    is_personal = np.zeros(len(rows), bool)
    for person in persons:
        _, numbers = np.unique(person.values[rows], return_inverse=True)
        # A row without an identifier is a person of its own.
        numbers = np.where(person.missing()[rows], len(rows) + np.arange(len(rows)), numbers)
        pairs = np.unique(groups.astype(np.int64) * 2 * len(rows) + numbers)
        is_personal |= np.bincount(pairs // (2 * len(rows)))[groups] < FEWEST
    return is_personal & has_value


def may_be_personal(cells: Cells, rows: np.ndarray) -> bool:
    """Whether the mean of a column may reveal one person, as a phone number does that few rows repeat."""
    values = cells.values[rows][~cells.missing()[rows]]
    if cells.kind not in ("number", "date") or 2 * len(values) > len(rows):
        return False
    distinct = np.unique(values)
    are_grades = np.isin(distinct, np.arange(MANY + 1)).all()
    return len(distinct) < FEWEST and not are_grades


def conceal_files(files: Sequence[Any], *, owner: str, declared: Collection[str]) -> list[Any]:
    """What the others may know of how some files were read: neither their names nor their units.

    Args:
      files: for each file its name, the possible kinds and the units of its columns, and its locale.
      owner: the site or the process.
      declared: the columns whose texts may leave.
    """
    concealed = []
    for _, kinds, units, locale in files:
        find = finder(kinds)
        shared = {find(name) for name in declared}
        offered = {name: x if name in shared else _drop_text(x) for name, x in kinds.items()}
        checksums = {name: unit and conceal(unit) for name, unit in units.items()}
        concealed.append([f"a table of {owner}", offered, checksums, locale])
    return concealed


def _drop_text(kinds: Sequence[Kind]) -> list[Kind]:
    """Numbers and dates must not leave as texts because another site has texts in their column."""
    is_empty = {"number", "date", "yes_no"} <= {*kinds}
    if is_empty or kinds == ["text"]:
        return [*kinds]
    return [kind for kind in kinds if kind != "text"]
