"""Finds the data that an argument names: files, patterns, the folder of a data set, or dicts in Python."""

import glob
import json
import os
import re
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from jaxdist import terminal
from jaxdist.errors import Refused
from jaxdist.readers import records
from jaxdist.readers.byte_streams import CHUNK_BYTES
from jaxdist.readers.records import Record
from jaxdist.storage import home
from jaxdist.type_aliases import StrPath

Files = StrPath | Sequence[StrPath]
Given = Files | Sequence[Mapping[str, Any]]
# The files in the folder of a data set that describe it, or that a program has left there.
NOT_DATA = re.compile(
    r"(readme|licen[sc]e|citation)(\.\w+)?|(dataset_(infos?|dict)|state)\.json|cache-\w+\.arrow|_[^.]*"
    r"|.*\.(py|ya?ml|lock|bak|orig|tmp)|.*~|thumbs\.db|desktop\.ini",
    re.IGNORECASE,
)
VALIDATION = {"validation", "valid", "val", "dev", "eval", "evaluation", "heldout", "holdout"}
TEST = {"test", "testset", "testing"}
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
        return listed(self.files, 1) if self.files else f"the {type(self.rows).__name__}"


def listed(names: Sequence[Any], most: int) -> str:
    """The first of some names, for a message.

    >>> listed(["a", "b", "c"], 2)
    'a, b and 1 more'
    """
    more = f" and {len(names) - most:,} more" if names[most:] else ""
    return ", ".join(map(str, names[:most])) + more


def find(given: Any, *, option: str = "file") -> Source:
    """The source that an argument names; `option` is the name of that argument.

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
    files, remarks = [], []
    for path in (str(home.expanded(str(each))) for each in named):
        if os.path.isdir(path):
            taken, others = _in_folder(Path(path), option)
            files += taken
            remarks += [f"{option}={path!r} leaves out {listed(others, 5)}"] if others else []
        elif os.path.exists(path) or not glob.has_magic(path):
            files.append(Path(path))
        elif matches := sorted(x for x in glob.glob(path, recursive=True) if not os.path.isdir(x)):
            files += map(Path, matches)
        else:
            raise Refused(f"{option}={path[:200]!r} matches nothing: write the path of a file")
    return Source(files, remarks=remarks)


def _in_folder(folder: Path, option: str) -> tuple[list[Path], list[str]]:
    """The files of the split that an option wants, and the names of all others that are not hidden."""
    if option == "tokens":
        raise Refused(f"tokens={str(folder)!r} is a folder: write {str(folder / '*.bin')!r}")
    visible = glob.glob("**", root_dir=folder, recursive=True)
    names = sorted(x for x in visible if not (folder / x).is_dir())
    data = [x for x in names if not NOT_DATA.fullmatch(Path(x).name)]
    data = _as_saved(folder, data)
    if not data:
        raise Refused(f"{option}={str(folder)!r} is a folder without data: {records.EXPECTED}")
    splits: dict[str, list[str]] = {"train": [], "other": [], "validation": [], "test": []}
    for name in data:
        words = {x.lower() for x in re.findall("[A-Z]?[a-z]+|[A-Z]+", name)}
        split = "validation" if words & VALIDATION else "test" if words & TEST else "other"
        # A book may have that word in its title.
        is_title = name.endswith(".txt") and not re.search(
            r"(?i)(^|/)train|train[\W\d_]*txt$", name
        )
        splits["train" if "train" in words and not is_title else split].append(name)
    first, second = ("validation", "test") if option == "held_out" else ("train", "other")
    wanted = splits[first] or splits[second]
    return [folder / x for x in wanted or data], sorted({*names} - {*(wanted or data)})


def _as_saved(folder: Path, names: list[str]) -> list[str]:
    """Keeps the Arrow files that `Dataset.save_to_disk` has listed, which leaves those of earlier saves."""
    for part in sorted({Path(x).parent for x in names if x.endswith(".arrow")}):
        if not (state := folder / part / "state.json").exists():
            continue
        try:
            saved = {
                str(part / x["filename"]) for x in json.loads(state.read_bytes())["_data_files"]
            }
        except (ValueError, KeyError, TypeError):
            raise Refused(f"{state} is damaged: save the data set again") from None
        if lost := sorted(saved - {*names}):
            raise Refused(f"{state} lists {listed(lost, 3)}, which the folder lacks: copy it again")
        names = [x for x in names if x in saved or Path(x).parent != part]
    return names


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
        with opened(file) as handle:
            name = f"{file}, file {number:,} of {len(source.files):,}"
            each = records.read(file, handle, encoding=encoding, keeps_bytes=keeps_bytes)
            for record in progress.of_file(each, name, handle):
                if record.format == records.PLAIN:
                    record = record._replace(value=progress.of_file(record.value, name, handle))
                yield record


def opened(file: Path) -> Any:
    """A file that is open for reading bytes."""
    try:
        return file.open("rb")
    except OSError as error:
        raise Refused(
            f"file={str(file)[:200]!r} cannot be read ({error.strerror}): write the path of a text file"
        ) from error
