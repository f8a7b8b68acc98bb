"""Gives each held-out file an evaluation of its own, which is named after it."""

import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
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
    >>> name_evaluations(["de/valid.txt", "en/valid.txt"]), name_evaluations(["a.txt", "a.json"])
    (['test_de_valid', 'test_en_valid'], ['test_a_1', 'test_a_2'])
    """
    stems = [Path(file).name.partition(".")[0] for file in files]
    with_folders = [
        f"{Path(file).parent.name}_{stem}" for file, stem in zip(files, stems, strict=True)
    ]
    numbered = [f"{stem}_{number}" for number, stem in enumerate(stems, 1)]
    choices = (
        [re.sub(r"\W+", "_", f"test_{x}") for x in names]
        for names in (stems, with_folders, numbered)
    )
    return next(names for names in choices if len(set(names)) == len(names))


def _share_nothing(count: int, merged: Any) -> tuple[int, dict[str, Any]]:
    return count, {}
