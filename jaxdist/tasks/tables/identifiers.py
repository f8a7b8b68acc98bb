"""Finds columns that seem to identify a row or a person, from which a model learns nothing that lasts."""

import re

import numpy as np

from jaxdist.data.readers.cells import Cells
from jaxdist.data.readers.type_inference import MANY

# These words end names such as "PassengerId", "customer_no" and "RowNumber", and begin "id_client".
LAST_WORDS = {"id", "uuid", "guid", "key", "no", "nr", "number"}
WHOLE_NAMES = {"index", "idx", "row", "rowid", "userid", "customerid", "patientid", "mrn"}
WORD = re.compile(r"[A-Z]+(?![a-z])|[A-Za-z][a-z]*|\d+")
# Fewer rows may well have a different year or age each.
FEWEST_COUNTED_ROWS = 100


def is_identifier(name: str, cells: Cells) -> bool:
    """Whether a column has many integers or texts and the name of an identifier, or counts the rows.

    >>> ages = Cells("number", np.arange(200.0) % 60)
    >>> is_identifier("age", ages), is_identifier("PatientID", ages)
    (False, True)
    >>> is_identifier("Kunde", Cells("number", 1000 + np.arange(200.0)))
    True
    """
    if cells.kind not in ("number", "text"):
        return False
    values = cells.values[~cells.missing()]
    distinct = np.unique(values)
    if len(distinct) <= MANY or (distinct != np.round(distinct)).any():
        return False

    if _names_identifier(name):
        return True
    is_dense = distinct[-1] - distinct[0] < 2 * len(values)
    counts_rows = len(distinct) == len(values) >= FEWEST_COUNTED_ROWS
    return cells.kind == "number" and counts_rows and bool(is_dense)


def _names_identifier(name: str) -> bool:
    words = WORD.findall(name)
    if not words:
        return False
    # NO is a gas, unless it follows a word in capitals, as in CUSTOMER_NO.
    if words[-1] == "NO" and not re.fullmatch(r"[A-Z][A-Z _-]+NO\.?", name):
        return False
    words = [word.lower() for word in words]
    return words[-1] in LAST_WORDS or words[0] == "id" or "".join(words) in WHOLE_NAMES
