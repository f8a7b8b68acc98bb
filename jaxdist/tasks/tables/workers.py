"""Which rows of a table belong to which worker, for training and for testing."""

from collections.abc import Sequence
from pathlib import PurePath
from typing import NamedTuple

import numpy as np

from jaxdist import limits
from jaxdist.data import split
from jaxdist.data.readers.cells import Cells, from_texts
from jaxdist.data.readers.data_folders import PLAIN_FOLDERS
from jaxdist.data.readers.file_search import list_names
from jaxdist.data.readers.sheet import Sheet, finder, no_column
from jaxdist.data.readers.type_inference import MANY, as_names, join_names
from jaxdist.data.split_names import TEST, VALIDATION
from jaxdist.errors import Refused
from jaxdist.utils.result_warnings import warn

FILE = "file"  # with this value of `by` each file is a worker, if no column has the name


class Shares(NamedTuple):
    """The rows of the workers of this process.

    Attributes:
      names: the names of the workers. Without names they share the test rows.
      train: for each worker its training rows.
      test: for each worker its test rows; without names one array for all.
    """

    names: tuple[str, ...]
    train: list[np.ndarray]
    test: list[np.ndarray]


def without_branches(sheets: Sequence[Sheet], by: str) -> tuple[list[Sheet], Cells]:
    """Removes the column that names each row's worker from the tables.

    Returns:
      The tables without that column, and the worker's name for every row.

    Raises:
      Refused: a table has no such column, or it names too many workers.
    """
    names = [finder(sheet.columns)(by) for sheet in sheets]
    if by == FILE and not any(names):
        stems = _name_workers(sheets)
        return [*sheets], from_texts(
            stems, np.repeat(np.arange(len(sheets)), [x.rows for x in sheets])
        )
    columns = []
    rest = []
    for sheet, name in zip(sheets, names, strict=True):
        if name is None:
            raise Refused(no_column(sheet.name, [by], [*sheet.columns]))
        columns.append(as_names(sheet.columns[name]))
        limits.check(limits.WORKERS, len(columns[-1].texts), f"the column {by} of {sheet.name}")
        kept = {other: x for other, x in sheet.columns.items() if other != name}
        rest.append(sheet._replace(columns=kept))
    return rest, join_names(columns)


def _name_workers(sheets: Sequence[Sheet]) -> list[str]:
    """Names the worker of each table. If all files have one name, their folders tell them apart."""
    names = [_name_worker(sheet.name.removeprefix(sheet.prefix)) for sheet in sheets]
    full_names = [_name_worker(sheet.name) for sheet in sheets]
    if names == full_names:
        return names

    if len(set(names)) == 1:
        return full_names
    namesakes = list_names([sheet.name for sheet in sheets if sheet.prefix], 4)
    # 2023/north.csv and 2024/north.csv may well have one owner.
    warn(
        f'with by="file", files of the same name are one worker: {namesakes}; to keep them apart, name '
        "the folder above them without a pattern"
    )
    return names


def _name_worker(file: str) -> str:
    """Names the worker of a file; train/north.csv and test/north.csv have the same one.

    >>> _name_worker("train/north.csv"), _name_worker("north/loans.csv")
    ('north', 'north/loans')
    """
    path = PurePath(file)
    folders = [
        x for x in path.parent.parts if x.lower() not in {*PLAIN_FOLDERS, *TEST, *VALIDATION}
    ]
    return "/".join([*folders, path.stem])


def shares(
    branches: Cells | None,
    strata: np.ndarray,
    held_out: np.ndarray,
    *,
    workers: int,
    seed: int,
) -> Shares:
    """Splits rows into training and test rows of workers.

    Args:
      branches: the name of each row's worker. None assigns the rows to the workers at random.
      strata: int [rows], of which -1 leaves a row out.
      held_out: which rows are for testing.
      workers: the number of workers if `branches` is None.
      seed: the seed of the split.

    Raises:
      Refused: a worker has no training rows, or none has test rows.

    Example:
      >>> branches = from_texts(["north", "south"], np.arange(20) % 2)
      >>> made = shares(branches, np.zeros(20, int), np.arange(20) < 4, workers=0, seed=0)
      >>> made.names, [len(rows) for rows in made.train], [len(rows) for rows in made.test]
      (('north', 'south'), [8, 8], [2, 2])
    """

    def halves(rows: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        test = held_out[rows]
        return rows[~test], rows[test]

    known = np.flatnonzero(strata >= 0)
    if branches is None:
        train, test = halves(known)
        dealt = split.iid(len(train), workers, seed=seed)
        names, parts = (), [(train[rows], test) for rows in dealt]
    else:
        present = sorted(
            map(int, np.unique(branches.values[known])), key=branches.texts.__getitem__
        )
        # A slash separates the parts of a metric's name.
        names = tuple(branches.texts[code].replace("/", "-") for code in present)
        parts = [halves(known[branches.values[known] == code]) for code in present]
    for name, (train, _) in zip(names, parts, strict=False):
        if not len(train):
            raise Refused(
                f"{name} has test rows but no training rows: expected some in the training files"
            )
    if not any(len(test) for _, test in parts):
        raise Refused(f"{len(known)} rows with a label: expected two or more for a worker")
    tests = [test for _, test in parts]
    return Shares(names, [train for train, _ in parts], tests if names else tests[:1])


def strata_of(cells: Cells) -> np.ndarray:
    """The stratum of each row: its class index, 0 for a continuous label, or -1 for a missing label."""
    if cells.kind == "text":
        return cells.values
    different, codes = np.unique(cells.values, return_inverse=True)
    codes = codes if len(different) <= MANY else np.zeros_like(codes)
    return np.where(np.isnan(cells.values), -1, codes)
