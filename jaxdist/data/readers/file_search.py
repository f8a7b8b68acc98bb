"""Finds the files that paths, patterns and folders name, for all tasks."""

import glob
import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from jaxdist.errors import Refused
from jaxdist.storage import home
from jaxdist.type_aliases import StrPath
from jaxdist.utils.data_choices import keep_indices, keep_names
from jaxdist.utils.result_warnings import warn

# What archivers, file systems, Office and Spark put next to the data.
SYSTEM_FOLDERS = frozenset(("__MACOSX", "@eaDir", "lost+found", "$RECYCLE.BIN", "_temporary"))
SIDE_FILE = re.compile(r"\.|~\$|_[^.]*$|(thumbs\.db|desktop\.ini|icon\r)$", re.IGNORECASE)
URL = re.compile(r"[a-z][a-z\d+]+:/\S*")  # A `Path` keeps only one of the two slashes.
BRACES = re.compile(r"\{[^{}]*(,|\.\.)[^{}]*\}")


class Match(NamedTuple):
    """A file that was found.

    Attributes:
      path: where it is.
      name: its path inside of the folder that the user has named, or else its own name.
    """

    path: str
    name: str


def find_files(
    paths: Iterable[StrPath],
    *,
    select: Callable[[Path, list[str]], list[str]] | None = None,
) -> list[Match]:
    """Finds each file once, however many patterns or symbolic links lead to it.

    Args:
      paths: files, patterns, and folders, which include their subfolders.
      select: `select(folder, names)` chooses among the visible files below a folder, and may reorder them.
        A run keeps that choice.

    Raises:
      Refused: a path or a pattern names no file, or a folder cannot be read.
    """
    matches: list[Match] = []
    for argument in paths:
        path = home.expand_home(os.fspath(argument))
        if os.path.isdir(path):
            names = list(walk_folder(path))
            if select:
                names = keep_names("files of a folder", names, select(path, names.copy()))
            matches += [Match(os.path.join(path, name), name) for name in names]
        elif os.path.exists(path):
            matches.append(Match(str(path), path.name))
        elif url := URL.match(os.fspath(argument)):
            raise Refused(
                f"{url[0]} is a URL, but these files are read from a disk: copy them to one, or mount "
                "their bucket, and write that path"
            )
        else:
            matches += _match_pattern(path)
    return _drop_repeats(matches)


def list_folder(folder: StrPath) -> list[os.DirEntry[str]]:
    """The entries of a folder by name, without hidden ones and those of the system."""
    try:
        with os.scandir(folder) as entries:
            visible = [x for x in entries if x.name[0] != "." and x.name not in SYSTEM_FOLDERS]
    except OSError as error:
        raise Refused(f"{folder} cannot be read: {error.strerror}") from None
    return sorted(visible, key=lambda entry: entry.name)


def list_names(names: Sequence[object], most: int) -> str:
    """The first of some names, for a message.

    >>> list_names(["a", "b", "c"], 2)
    'a, b and 1 more'
    """
    more = f" and {len(names) - most:,} more" if names[most:] else ""
    return ", ".join(map(str, names[:most])) + more


def describe_braces(pattern: str) -> str:
    """The advice for a pattern with braces that only a shell expands; empty for other patterns.

    >>> describe_braces("train_{0..5}.bin")
    "braces are not expanded; write 'train_*.bin', or list the files"
    """
    if not BRACES.search(pattern):
        return ""
    return f"braces are not expanded; write {BRACES.sub('*', pattern)!r}, or list the files"


def walk_folder(
    folder: StrPath, prefix: str = "", ancestors: tuple[str, ...] = ()
) -> Iterator[str]:
    """Yields the names of a folder's files, and then those in its subfolders."""
    target = os.path.realpath(folder)
    if target in ancestors:
        return

    subfolders = []
    for entry in list_folder(folder):
        is_folder = os.path.isdir(entry) if entry.is_symlink() else entry.is_dir()
        if is_folder:
            subfolders.append(entry)
        else:
            yield prefix + entry.name
    for entry in subfolders:
        yield from walk_folder(entry.path, f"{prefix}{entry.name}/", (*ancestors, target))


def _match_pattern(pattern: Path) -> list[Match]:
    files = []
    folders = []
    for path in sorted(glob.glob(str(pattern), recursive=True)):
        (folders if os.path.isdir(path) else files).append(path)

    names = [os.path.basename(path) for path in files]
    wanted = np.flatnonzero([not SIDE_FILE.match(name) for name in names])
    wanted = keep_indices("files of a pattern", names, wanted, count=len(names))
    matches = [Match(files[i], names[i]) for i in wanted.tolist()]

    folders = [x for x in folders if os.path.basename(x) not in SYSTEM_FOLDERS]
    if folders and "**" not in pattern.parts:
        problem = f"{pattern} leaves out the folders {list_names(folders, 3)}: name them without a pattern"
        if not matches:
            raise Refused(problem)
        warn(problem)
    if not matches:
        raise Refused(_describe_missing(pattern))
    return matches


def _describe_missing(path: Path) -> str:
    if str(path).startswith("tfds:"):
        return (
            f"{path} names a data set of TFDS, but files are expected here: give it to jd.tasks.text or "
            f'jd.tasks.sentiment as the only source, or read it with jd.data.tfds.load("{path}", "train")'
        )
    parent = path.parent if os.path.isdir(path.parent) else Path()
    names = [entry.name for entry in list_folder(parent)]
    shown = " ".join(str(path)[:200].splitlines())
    listing = f"{parent.absolute()} has {list_names(names, 5) or 'none'}"
    return f"{shown}: no such file; {describe_braces(shown) or listing}"


def _drop_repeats(matches: list[Match]) -> list[Match]:
    unique: dict[str, Match] = {}
    repeats = []
    for match, target in zip(matches, resolve_links(x.path for x in matches), strict=True):
        if target in unique:
            repeats.append(match.path)
        else:
            unique[target] = match
    if not repeats:
        return matches

    warn(f"files that are matched several times are read once: {list_names(repeats, 3)}")
    return list(unique.values())


def resolve_links(paths: Iterable[str]) -> Iterator[str]:
    """Yields `os.path.realpath` of each path, but resolves each folder only once."""
    folders: dict[str, str] = {}
    for path in paths:
        folder, name = os.path.split(path)
        if folder not in folders:
            folders[folder] = os.path.realpath(folder)
        yield os.path.realpath(path) if os.path.islink(path) else f"{folders[folder]}/{name}"
