"""Finds the data that an argument names: files, patterns, the folder of a data set, or dicts in Python."""

import math
import os
import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jaxdist.data import split_names
from jaxdist.data.readers import data_folders, records
from jaxdist.data.readers.byte_streams import CHUNK_BYTES, open_file
from jaxdist.data.readers.file_search import SIDE_FILE, find_files, list_names
from jaxdist.data.readers.held_out_files import PLAIN_SPLIT, find_test_splits, is_held_out
from jaxdist.data.readers.records import Record
from jaxdist.errors import Refused
from jaxdist.tasks.language_modeling.tfds_texts import TfdsSplit
from jaxdist.type_aliases import StrPath
from jaxdist.utils import terminal
from jaxdist.utils.result_warnings import warn

Files = StrPath | Sequence[StrPath]
Given = Files | Sequence[Mapping[str, Any]]
PROGRESS_SECONDS = 10


class Source(NamedTuple):
    """Files, or records in Python.

    Attributes:
      files: the files in their order; empty for records.
      rows: the records.
      remarks: log messages that name the files of a folder that are not read.
    """

    files: Sequence[Path]
    rows: Any = ()
    remarks: Sequence[str] = ()

    @property
    def name(self) -> str:
        """What messages call it."""
        if isinstance(self.rows, TfdsSplit):
            return self.rows.name
        return list_names(self.files, 1) if self.files else f"the {type(self.rows).__name__}"


class Mixture(NamedTuple):
    """Sources, and the weight of each in the batches. A source of None is the Python language reference."""

    sources: Sequence[Source | None]
    weights: Sequence[float] = (1.0,)

    @property
    def files(self) -> list[Path]:
        """Those of all sources."""
        return [file for source in self.sources if source for file in source.files]


def find_mixture(given: Any) -> Mixture:
    """The sources of the argument `file`, which may be a dict of weights.

    Raises:
      Refused: a weight is not positive, two sources have a file in common, or see `find`.
    """
    if given is None:
        return Mixture([None])
    if not isinstance(given, Mapping) or not all(map(np.isscalar, given.values())):
        return Mixture([find(given)])

    check_weights(given, option="file", example="txt")
    mixture = Mixture([*map(find, given)], [*map(float, given.values())])
    counts = Counter(map(os.path.realpath, mixture.files))
    if repeated := [file for file, count in counts.items() if count > 1]:
        raise Refused(f"{repeated[0]} has two weights in file=: write patterns that name it once")
    return mixture


def check_weights(weights: Mapping[Any, Any], *, option: str, example: str) -> None:
    """Rejects a mixture unless each pattern has a positive weight; `example` is a suffix of its files."""
    are_positive = all(
        isinstance(x, int | float | np.number) and 0 < x < math.inf for x in weights.values()
    )
    if not weights or not are_positive:
        raise Refused(
            f"{option}={weights!r}: expected a positive weight for each pattern; write "
            f'{option}={{"web_*.{example}": 0.8, "code_*.{example}": 0.2}}'
        )


def find(given: Any, *, option: str = "file", is_trained: bool = True) -> Source:
    """The source that an argument names; `option` is the name of that argument.

    If the source `is_trained`, test files that a pattern adds to it are left out.

    Raises:
      Refused: a pattern matches no file, or the argument is neither paths nor dicts.
    """
    named = [given] if isinstance(given, str | os.PathLike) else given
    named = [*named] if isinstance(named, Iterator) else named
    is_sequence = hasattr(named, "__len__") and not (
        isinstance(named, Mapping) or hasattr(named, "columns")
    )
    if is_sequence and option != "tokens" and isinstance(next(iter(named), None), Mapping):
        return Source([], named)
    if not (is_sequence and len(named) and all(isinstance(x, str | os.PathLike) for x in named)):
        raise Refused(
            f"{option} is the {type(given).__name__} {' '.join(repr(given)[:60].split())}: expected one or "
            'more paths, or for texts a sequence of dicts, such as dataset["train"]'
        )
    remarks: list[str] = []
    chosen_files: set[Path] = set()

    def select(folder: Path, names: list[str]) -> list[str]:
        selected = _select_split(folder, sorted(names), option)
        others = sorted(set(names) - set(selected))
        if others:
            remarks.append(f"{option}={str(folder)!r} leaves out {list_names(others, 5)}")
        if option == "file":
            _warn_of_left_out(folder, selected, others)
        chosen_files.update(folder / name for name in selected)
        return selected

    matches = find_files(named, select=select)
    files = [Path(match.path) for match in matches]
    if is_trained:
        test_splits = find_test_splits([*map(str, files)], {*map(str, chosen_files)})
        files = [file for file in files if str(file) not in test_splits]
    return Source(files, remarks=remarks)


def _warn_of_left_out(folder: Path, selected: list[str], others: list[str]) -> None:
    """Warns of files that may be documents, in a folder that has no training split."""
    if any(split_names.name_split(name) == "train" for name in selected):
        return
    documents = [
        name
        for name in others
        if name.endswith(".py") or (is_held_out(name) and not PLAIN_SPLIT.search(name))
    ]
    if documents:
        warn(
            f"{folder}: files that are named like another split or like a program are not trained on: "
            f"{list_names(documents, 5)}; to read them, name them or write a pattern"
        )


def _select_split(folder: Path, names: list[str], option: str) -> list[str]:
    """The files of the split that an option wants."""
    if option == "tokens":
        raise Refused(f"tokens={str(folder)!r} is a folder: write {str(folder / '*.bin')!r}")
    names = [name for name in names if not data_folders.NOT_DATA.fullmatch(Path(name).name)]
    names = [name for name in names if not SIDE_FILE.match(Path(name).name)]
    names = data_folders.drop_earlier_saves(folder, names)
    if not names:
        raise Refused(f"{option}={str(folder)!r} is a folder without data: {records.EXPECTED}")

    splits: dict[str, list[str]] = {"train": [], "other": [], "validation": [], "test": []}
    for name in names:
        splits[split_names.name_split(name)].append(name)
    if option == "held_out":
        return splits["validation"] or splits["test"] or names
    if splits["train"] and splits["other"]:
        warn(
            f"only the files of {folder} with 'train' in their path are trained on, and not "
            f"{list_names(splits['other'], 5)}; to read them too, name them"
        )
    return splits["train"] or splits["other"] or names


class Progress:
    """Tells on the standard error how much has been read, if that takes long."""

    def __init__(self) -> None:
        self.reported = time.monotonic()

    def report(self, name: str, share: float) -> None:
        """Prints a line, unless the last one is recent."""
        if time.monotonic() - self.reported >= PROGRESS_SECONDS:
            terminal.print_line(terminal.printable(f"tokenizing {name}: {share:.0%}"), sys.stderr)
            self.reported = time.monotonic()

    def of_file(self, items: Iterator[Any], name: str, handle: Any) -> Iterator[Any]:
        """Passes on what is read from an open file."""
        size = os.path.getsize(handle.name)
        for item in items:
            if (
                size and not handle.closed
            ):  # a pipe has no size, and pyarrow closes a file at its end
                self.report(name, handle.tell() / size)
            yield item

    def of_text(self, text: str, name: str) -> Iterator[str]:
        """The chunks of a text."""
        for start in range(0, len(text), CHUNK_BYTES):
            if start:
                self.report(name, start / len(text))
            yield text[start : start + CHUNK_BYTES]


def read(source: Source, *, encoding: str | None, keeps_bytes: bool) -> Iterator[Record]:
    """All records of a source; see `byte_streams.decoded` for the options."""
    progress = Progress()
    is_arrow = hasattr(source.rows, "features")
    for number, row in enumerate(source.rows, 1):
        progress.report(source.name, number / len(source.rows))
        value = records.without_nulls(row) if is_arrow else row
        yield Record(value, f"record {number} of {source.name}", "dicts")
    for number, file in enumerate(source.files, 1):
        with open_file(file) as handle:
            name = f"{file}, file {number:,} of {len(source.files):,}"
            each = records.read(file, handle, encoding=encoding, keeps_bytes=keeps_bytes)
            for record in progress.of_file(each, name, handle):
                if record.format == records.PLAIN:
                    record = record._replace(value=progress.of_file(record.value, name, handle))
                yield record._replace(file_number=number - 1)
