"""Finds columns that identify a row or a person, from which a model would learn the test labels by heart."""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from jaxdist.data.readers.cells import Cells
from jaxdist.data.readers.sheet import Sheet, finder
from jaxdist.data.readers.type_inference import MANY, join_names
from jaxdist.errors import Refused
from jaxdist.tasks.tables.concealment import FEWEST

# These words end names such as "PassengerId", and the first also begins "id_client".
ID_WORDS = {"id", "uuid", "guid"}
# These end "customer_no" and "RowNumber", but also "node_number", which is a count.
NUMBER_WORDS = {"key", "nbr", "no", "nr", "number"}
PERSONS = {"client", "customer", "individual", "participant", "patient", "person", "user"}
PERSONS |= {"employee", "member", "student"}
PERSON_NAMES = PERSONS | {"userid", "customerid", "patientid", "mrn"}
PERSON_NAMES |= {"eid", "patid", "ptid", "seqn", "subjid", "usubjid"}  # as in medical studies
WHOLE_NAMES = PERSON_NAMES | {"idx", "rowid"}
DOUBTFUL_NAMES = {"case", "index", "pid", "rid", "row", "subject"}
WORD = re.compile(r"[A-Z]+(?![a-z])|[A-Za-z][a-z]*|\d+")
# Fewer rows may well have a different year or age each.
FEWEST_COUNTED_ROWS = 100
# A value with fewer rows than this, on average, may be a person with some visits.
ROWS_OF_CATEGORY = 20
# Measurements that are this far apart rarely repeat by chance.
SPARSE_GAP = 100


class Identifier(NamedTuple):
    """A column whose rows are held out together; `rank` is 2 for a person, and 0 if it may be none."""

    name: str
    cells: Cells
    rank: int


def find_identifiers(
    inputs: Mapping[str, Cells],
    *,
    drop: Sequence[str],
    categories: Sequence[str],
    numbers: Sequence[str],
) -> list[str]:
    """The columns that certainly are identifiers, among those that the user has not declared.

    Raises:
      Refused: a column may be one.
    """
    declared = finder([*categories, *numbers])
    verdicts = {
        name: is_identifier(name, x) for name, x in inputs.items() if declared(name) is None
    }
    doubtful = [name for name, verdict in verdicts.items() if verdict is None]
    if not doubtful:
        return [name for name, verdict in verdicts.items() if verdict]

    fixes = f"drop={[*drop, *doubtful]} to leave that out, or categories={[*categories, *doubtful]} to use it"
    numeric = [name for name in doubtful if inputs[name].kind == "number"]
    if numeric:
        fixes += f", or numbers={[*numbers, *numeric]} for a count or a measurement"
    raise Refused(
        f"{', '.join(doubtful)} may identify rows or persons, whose labels a model would learn by heart, so "
        f"that its test score is too good; write {fixes}"
    )


def read_repeated(sheets: Sequence[Sheet], names: Iterable[str]) -> dict[str, Cells]:
    """Those of some columns that all tables have, and that have many values of which some repeat."""
    columns = {}
    for name in names:
        spellings = [finder(sheet.columns)(name) for sheet in sheets]
        if None in spellings:
            continue
        cells = join_names([x.columns[str(y)] for x, y in zip(sheets, spellings, strict=True)])
        if len(cells.texts) > MANY and has_repeats(cells):
            columns[name] = cells
    return columns


def read_named_identifiers(
    sheets: Sequence[Sheet], drop: Sequence[str], inputs: Sequence[str]
) -> dict[str, Cells]:
    """The dropped or declared columns that are identifiers and repeat, and dropped ones that may be."""
    columns = {}
    for name, cells in read_repeated(sheets, [*drop, *inputs]).items():
        verdict = is_identifier(name, cells)
        is_doubtful = verdict is None or _names_identifier(name) is None
        if verdict or (is_doubtful and name in drop):
            columns[name] = cells
    return columns


def rank_identifiers(columns: Mapping[str, Cells]) -> list[Identifier]:
    """The columns by their rank, and then by their number of values, the largest first."""
    identifiers = []
    for name, cells in columns.items():
        rank = 2 if names_person(name) else int(bool(is_identifier(name, cells)))
        identifiers.append(Identifier(name, cells, rank))
    return sorted(identifiers, key=lambda x: (x.rank, len(np.unique(x.cells.values))), reverse=True)


def names_person(name: str) -> bool:
    """Whether a column is named like one of persons.

    >>> [x for x in ("PatientID", "id_client", "Subject", "user_age", "visit_id") if names_person(x)]
    ['PatientID', 'id_client', 'Subject']
    """
    words = [word.lower() for word in WORD.findall(name)]
    if "".join(words) in PERSON_NAMES | {"name", "fullname", "pid", "subject"}:
        return True
    nouns = [word for word in words if word not in ID_WORDS | NUMBER_WORDS | {"name"}]
    return len(words) == 2 and len(nouns) == 1 and nouns[0] in PERSONS | {"subject"}


def has_repeats(cells: Cells) -> bool:
    """Whether several rows have the same value."""
    values = cells.values[~cells.missing()]
    return len(np.unique(values)) < len(values)


def is_identifier(name: str, cells: Cells) -> bool | None:
    """Whether a column of many integers or texts is an identifier; None if only the user can tell.

    >>> ages = Cells("number", np.arange(200.0) % 60)
    >>> [is_identifier(name, ages) for name in ("age", "PatientID", "node_number")]
    [False, True, None]
    >>> is_identifier("Kunde", Cells("number", 1000 + np.arange(200.0)))
    True
    >>> [is_identifier("Fall", Cells("number", step * ages.values)) for step in (1237, 1000)]
    [None, False]
    """
    if cells.kind not in ("number", "text"):
        return False
    values = cells.values[~cells.missing()]
    distinct, counts = np.unique(values, return_counts=True)
    if len(distinct) <= MANY or (distinct != np.round(distinct)).any():
        return False

    has_few_rows = len(values) < ROWS_OF_CATEGORY * len(distinct)
    is_unique = len(distinct) == len(values)
    by_name = _names_identifier(name)
    if by_name or (by_name is None and is_unique):
        return True if has_few_rows else None  # Many rows may share the number of a store.
    if names_person(name) and counts[counts > 1].sum() > len(values) / 2:
        return None
    if cells.kind == "text":
        # A text that hardly repeats is no category, and so no input.
        return None if has_few_rows and counts.max() >= FEWEST else False

    is_dense = distinct[-1] - distinct[0] < 2 * len(values)
    if is_unique and is_dense and len(values) >= FEWEST_COUNTED_ROWS:
        return True
    is_suspect = by_name is None or _repeats_arbitrary_numbers(distinct, counts)
    return None if is_suspect and has_few_rows else False


def _repeats_arbitrary_numbers(distinct: np.ndarray, counts: np.ndarray) -> bool:
    """Whether nearly all rows repeat a number, although these are neither close together nor round."""
    is_sparse = np.median(np.diff(distinct)) > SPARSE_GAP
    is_round = np.mean(distinct % 5 == 0) > 0.5
    repeated_rows = counts[counts > 1].sum()
    return bool(is_sparse and not is_round and repeated_rows > 0.9 * counts.sum())


def _names_identifier(name: str) -> bool | None:
    """None if it may also be the name of a count."""
    words = WORD.findall(name)
    if not words:
        return False
    # NO is a gas, unless it follows a word in capitals, as in CUSTOMER_NO.
    if words[-1] == "NO" and not re.fullmatch(r"[A-Z][A-Z _-]+NO\.?", name):
        return False
    words = [word.lower() for word in words]
    whole = "".join(words)
    if words[-1] in ID_WORDS or words[0] == "id" or whole in WHOLE_NAMES:
        return True
    return None if words[-1] in NUMBER_WORDS or whole in DOUBTFUL_NAMES else False
