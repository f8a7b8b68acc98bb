"""Fits the encoding of a table to its training rows, from sums and counts that reveal no single row."""

import math
from collections import Counter
from collections.abc import Sequence
from typing import Any

import numpy as np

from jaxdist.data.readers.cells import Cells, merged
from jaxdist.tasks.tables.columns import Feature
from jaxdist.tasks.tables.concealment import FEWEST

MOST = 100  # The most categories of a column.

Summary = dict[str, Any]


def summary(cells: Cells, rows: np.ndarray) -> Summary:
    """A site's summary of a column: sums, and the strings that occur in several of its rows.

    >>> summary(Cells("number", np.array([1.0, 2.0, 3.0, 4.0, 5.0, np.nan])), np.arange(6))
    {'kind': 'number', 'count': 5, 'missing': 1, 'mean': 3.0, 'squares': 10.0}
    """
    missing = cells.missing()[rows]
    values = cells.values[rows][~missing]
    made: Summary = {"kind": cells.kind, "count": len(values), "missing": int(missing.sum())}
    if cells.kind == "text":
        counts = np.bincount(values, minlength=len(cells.texts)).tolist()
        named = {text: n for text, n in zip(cells.texts, counts, strict=True) if n >= FEWEST}
        return {**made, "texts": named, "different": sum(n > 0 for n in counts)}
    if len(values) < FEWEST:
        return {**made, "count": 0, "missing": len(rows), "mean": 0.0, "squares": 0.0}
    mean = float(values.mean())
    return {**made, "mean": mean, "squares": float(np.square(values - mean).sum())}


def empty_summary(cells: Cells, rows: np.ndarray) -> Summary:
    """The summary of a column as if none of these rows had a value."""
    return summary(cells, rows[:0]) | {"missing": len(rows)}


def feature(name: str, unit: str, sites: Sequence[Summary]) -> Feature | None:
    """Fits the encoding of a column to the summaries of all sites; None if the column is constant.

    The result is the same as if all rows were in one place.

    >>> north = summary(Cells("number", np.full(5, 30.0)), np.arange(5))
    >>> south = summary(Cells("number", np.full(5, 50.0)), np.arange(5))
    >>> feature("age", "", [north, south])
    Feature(name='age', kind='number', mean=40.0, deviation=10.0, texts=(), missing=False, unit='')
    """
    count, missing = (sum(site[key] for site in sites) for key in ("count", "missing"))
    kind = sites[0]["kind"]
    if kind == "text":
        counts = Counter(merged(pair for site in sites for pair in site["texts"].items()))
        texts = sorted(text for text, _ in counts.most_common(MOST))
        if missing == 0 and len(texts) < 2 and sum(counts.values()) == count:
            return None
        return Feature(name, kind, texts=tuple(texts), missing=missing > 0) if texts else None
    mean = sum(site["count"] * site["mean"] for site in sites) / max(count, 1)
    squares = sum(site["squares"] + site["count"] * (site["mean"] - mean) ** 2 for site in sites)
    deviation = math.sqrt(squares / max(count, 1))
    if deviation <= 1e-12 * abs(mean):  # the same number in all rows
        return Feature(name, kind, mean, missing=True) if count and missing else None
    return Feature(name, kind, mean, deviation, missing=missing > 0, unit=unit)
