"""Keeps the files that hold test data out of the training data."""

import os
import re
from collections.abc import Collection, Hashable, Iterable, Sequence

import numpy as np

from jaxdist.data import split_names
from jaxdist.data.readers.file_search import list_names
from jaxdist.errors import Refused
from jaxdist.type_aliases import StrPath
from jaxdist.utils.result_warnings import warn

# val/a.txt and test-00000-of-00002.parquet name a split and nothing else, unlike dev-setup.md.
SPLIT_WORDS = "|".join(sorted(split_names.VALIDATION | split_names.TEST))
PLAIN_SPLIT = re.compile(rf"(^|[/.=])({SPLIT_WORDS})([-_\d]|of)*([./]|$)", re.IGNORECASE)
# A partition such as team=dev says nothing about the split.
OTHER_PARTITION = re.compile(r"(?<![^/])(?!split=)[^/]+=[^/]*/")


def name_file_split(name: str) -> split_names.Split:
    """The split that a path names, apart from its partitions."""
    return split_names.name_split(OTHER_PARTITION.sub("", name))


def is_held_out(name: str) -> bool:
    """Whether a path is named like validation or test data."""
    return name_file_split(name) in ("validation", "test")


def find_test_splits(paths: Sequence[str], named: Collection[str] = ()) -> set[str]:
    """The training files to leave out, with a warning, because their names say that they are test data.

    A name says so if it is only that of a split, or if another file is named as the training split.

    Args:
      paths: all files that were found for training.
      named: those of them that were chosen in a folder, and that are trained on whatever their names are.
    """
    if len(paths) < 2:
        return set()
    root = os.path.commonpath([*map(os.path.abspath, paths)])
    names = {path: os.path.relpath(path, root) for path in paths}
    has_training_split = any(name_file_split(name) == "train" for name in names.values())
    held_out = {
        path: name
        for path, name in names.items()
        if path not in named
        and is_held_out(name)
        and (has_training_split or PLAIN_SPLIT.search(name))
    }
    if len(held_out) == len(names):
        return set()
    warn_of_test_splits([*held_out.values()])
    return set(held_out)


def check_doubtful_names(paths: Sequence[str]) -> None:
    """Rejects one of several tables whose name may mean test data, as that of loans_test.csv does."""
    if len(paths) < 2:
        return
    root = os.path.commonpath([*map(os.path.abspath, paths)])
    names = [os.path.relpath(path, root) for path in paths]
    doubtful = [name for name in names if is_held_out(name)]
    if 0 < len(doubtful) < len(names):
        raise Refused(
            f"{list_names(doubtful, 3)} is named like test data, which must not be trained on: write "
            "test=... for it, or rename it if it is training data"
        )


def warn_of_test_splits(names: Sequence[str]) -> None:
    """Names the test splits that are left out, if there are any."""
    if not names:
        return
    warn(
        f"files that are named like test or validation data are not trained on: {list_names(names, 5)}; "
        "if you mean to train on them, rename them"
    )


def mark_untested(paths: Sequence[StrPath], test_paths: Iterable[StrPath]) -> np.ndarray:
    """Marks the training files that are not also test files, under any name or link.

    Raises:
      Refused: all training files are test files.
    """
    tested = {*map(_identify, test_paths)}
    if not tested:
        return np.ones(len(paths), bool)
    is_untested = np.array([_identify(path) not in tested for path in paths], bool)
    if len(paths) and not is_untested.any():
        both = list_names(paths, 3)
        raise Refused(
            f"all training files are also test files ({both}): give other test data, or none, so that a "
            "part of the training data is held out"
        )
    return is_untested


def _identify(path: StrPath) -> Hashable:
    try:
        status = os.stat(path)
    except OSError:  # The reader reports it.
        return os.path.realpath(path)
    # Some network file systems have no inode numbers.
    return status.st_dev, status.st_ino or os.path.realpath(path), status.st_size
