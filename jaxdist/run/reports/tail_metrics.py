"""Finds the runs in some folders, and follows their metrics as they grow."""

import os
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from jaxdist.errors import Refused
from jaxdist.processes.lifecycle import protocol
from jaxdist.processes.supervise import status
from jaxdist.run.reports.sample import Sample
from jaxdist.storage import appended_files, metric_records, paths

STORE_SECONDS = 30.0  # The time between two polls of an object store, whose requests cost money.

DEPTH = 3  # `runs/` may hold sweeps, and a folder of projects several `runs/`

Lines = list[Mapping[str, Any]]


def follow_runs(folders: Sequence[Path]) -> Callable[[], dict[str, tuple[Path, Lines]]]:
    """Returns `read()`, which gives the folder and the records of each run by name, including new runs.

    Args:
      folders: run folders, or folders that hold runs. Those in object storage are read every `STORE_SECONDS`.

    Raises:
      Refused: a folder holds no run.
    """
    for folder in folders:
        if not runs_below(folder):
            missing = "" if paths.is_folder(folder) else "does not exist, or "
            raise Refused(
                f"{folder} {missing}holds no run: expected the folder of a run, or one that holds runs; run "
                "jaxdist watch runs/NAME"
            )
    followed_runs: dict[Path, Callable[[], Lines]] = {}
    pause = pause_seconds(folders)
    until, seen = 0.0, {}

    def read() -> dict[str, tuple[Path, Lines]]:
        nonlocal until, seen
        if time.monotonic() >= until:
            until = time.monotonic() + pause
            runs = distinct(run for folder in folders for run in runs_below(folder))
            for path in runs:
                followed_runs.setdefault(path, follow(path))
            seen = {
                name: (path, followed_runs[path]())
                for name, path in zip(short_names(runs), runs, strict=True)
            }
        return seen

    return read


def pause_seconds(folders: Sequence[Path]) -> float:
    """The shortest time between two polls of some folders, since requests to an object store cost money."""
    return STORE_SECONDS if any(map(paths.is_remote, folders)) else 0.0


def follow(folder: Path) -> Callable[[], Lines]:
    """Returns `read()`, which gives a sample of all records of a run, and reads only the new ones."""
    sample, size, last = Sample(), 0, b""
    lines: Lines = []

    def read() -> Lines:
        nonlocal sample, size, last, lines
        before = sample, size
        if not _continues(folder, size, last):
            sample, size, last = Sample(), 0, b""
        for block in metric_records.read_blocks(folder, size):
            size += len(block)
            for last in block.splitlines(keepends=True):
                if sample.wants(last) and (line := metric_records.parse_record(last)):
                    sample.add(line)
        if (sample, size) != before:
            lines = sample.lines
        return lines

    return read


def _continues(folder: Path, size: int, last: bytes) -> bool:
    """Whether the metrics file still has the line `last` ending at byte `size`.

    A resumed run removes the steps that it repeats.
    """
    file = folder / metric_records.METRICS
    try:
        if paths.is_remote(folder) or appended_files.has_parts(file):
            return size > 0 and appended_files.read(file, size - len(last)).startswith(last)
        with file.open("rb") as handle:
            handle.seek(size - len(last))
            return handle.read(len(last)) == last
    except OSError:
        return False


def short_names(runs: Sequence[Path]) -> list[str]:
    """The paths of several runs without the folders that they share.

    >>> short_names([Path("runs/a"), Path("runs/all/b")]), short_names([Path("runs/a")])
    (['a', 'all/b'], ['runs/a'])
    """
    if len(runs) < 2:
        return [str(path) for path in runs]
    whole = [Path(str(path).replace("://", "/")).absolute() for path in runs]
    shared = os.path.commonpath([path.parent for path in whole])
    return [os.path.relpath(path, shared) for path in whole]


def distinct(folders: Iterable[Path]) -> list[Path]:
    """Removes duplicates from a list of folders, including symlinks to the same folder."""
    names: dict[Path, Path] = {}
    for folder in folders:
        place = folder if paths.is_remote(folder) else folder.resolve()
        if place not in names or names[place].is_symlink():
            names[place] = folder
    return list(names.values())


def runs_below(folder: Path, *, depth: int = DEPTH) -> list[Path]:
    """The folders of all runs in a folder, or the folder itself if it is a run; see `is_run`.

    Symlinks in the folder are not followed: they lead to runs that are listed already, or to other users'
    runs.
    """
    if is_run(folder):
        return [folder]
    try:
        inside = sorted(paths.children(folder)) if depth else []
        inside = [path for path in inside if paths.is_folder(path) and not path.is_symlink()]
    except OSError:
        return []
    return [
        run
        for path in inside
        if not path.name.startswith(".")
        for run in runs_below(path, depth=depth - 1)
    ]


def is_run(folder: Path) -> bool:
    """Whether a folder holds a run.

    A run that is still starting has only a status folder.
    """
    return (folder / status.RECORD).is_file() or (folder / protocol.STATUS).is_dir()
