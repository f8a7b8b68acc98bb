"""Gives each held-out file an evaluation of its own, which is named after it."""

import os
import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from jaxdist.tasks.base import Evaluation, Pooling
from jaxdist.tasks.language_modeling.row_stream import Arrays


def make_for_each(
    parts: Mapping[str, Arrays], make_evaluation: Callable[[Arrays], Evaluation]
) -> dict[str, Evaluation]:
    """The evaluations of some files. A site shares none of them, because their names are its own."""
    evaluations = {}
    for name, rows in zip(name_evaluations([*parts]), parts.values(), strict=True):
        count = len(next(iter(rows.values())))
        pooling = Pooling(partial(_share_nothing, count))
        evaluations[name] = make_evaluation(rows)._replace(pooling=pooling)
    return evaluations


def name_evaluations(files: Sequence[str]) -> list[str]:
    """Names that differ from each other, and do not change when the files move together.

    >>> name_evaluations(["data/german.txt", "data/code.jsonl.gz"])
    ['test_german', 'test_code']
    >>> name_evaluations(["de/valid.txt", "en/valid.txt", "en/valid.json"])
    ['test_valid_1', 'test_valid_2', 'test_valid_3']
    """
    stems = [re.sub(r"\W+", "_", os.path.basename(file).partition(".")[0]) for file in files]
    if len(set(stems)) == len(stems):
        return [f"test_{stem}" for stem in stems]
    return [f"test_{stem}_{number}" for number, stem in enumerate(stems, 1)]


def _share_nothing(count: int, merged: Any) -> tuple[int, dict[str, Any]]:
    return count, {}
