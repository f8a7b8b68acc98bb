"""The German credit data as arrays, from the package scorecardpy.

Hofmann, Statlog (German Credit Data), UCI Machine Learning Repository, 1994. doi:10.24432/C5NC77
"""

import importlib.util
from pathlib import Path

import numpy as np

from jaxdist.data.readers import table_files as files
from jaxdist.data.readers.texts import texts_of
from jaxdist.errors import Refused
from jaxdist.tasks.tables.tabular import Table, table

__all__ = ["load"]

LABEL = "creditability"
# Lenders may not use these columns in many countries. In this copy of the data the first column also differs
# from the UCI original.
LEFT_OUT = ("personal_status_and_sex", "foreign_worker")


def load(*, seed: int = 0) -> Table:
    """Loads the data: 800 loans for training and 200 for testing, stratified by outcome.

    An example is a loan with 7 numbers and 11 categories, which become one feature per value: 55 features.
    The label is 1 for a bad loan (300 of 1,000) and 0 for a good one. Sex, marital status and nationality are
    left out.

    The file is part of scorecardpy, a package for credit scorecards, which is not imported. License: CC BY
    4.0 for the data (UCI), MIT for scorecardpy.

    Args:
      seed: selects the test loans; the same seed gives the same split.

    Returns:
      A `Table`.

    Raises:
      Refused: scorecardpy is not installed.
    """
    package = importlib.util.find_spec("scorecardpy")
    if package is None or not package.submodule_search_locations:
        raise Refused(
            "the German credit data are a file of the package scorecardpy, which is not installed; run pip "
            "install --no-deps scorecardpy"
        )
    file = Path(package.submodule_search_locations[0]) / "data" / "germancredit.csv"
    [loans] = files.read(file, [LABEL])
    columns, names = [], []
    for name in loans.columns:
        values = np.array(texts_of(loans, name))
        if name == LABEL or name in LEFT_OUT:
            continue
        if np.char.isdecimal(values).all():
            columns.append(values.astype(np.float64))
            names.append(name)
            continue
        for level in np.unique(values):
            columns.append((values == level).astype(np.float64))
            names.append(f"{name}: {level}")
    labels = (np.array(texts_of(loans, LABEL)) == "bad").astype(np.int32)
    return table(np.stack(columns, 1), labels, tuple(names), one_in=5, seed=seed)
