"""Finds the small files that a config reads when it runs, for example a YAML file of learning rates.

An audit hook of Python is called for every opened file. Audit hooks cannot be removed, so a single one is
installed, which does nothing outside of `recording_opened_files`. Only files opened by the calling thread are
listed: meanwhile other threads read the status of the run, whose folder is often beside the config.

The experiment itself does not show a changed file: optax keeps a learning rate in closures.
"""

import contextlib
import hashlib
import os
import re
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from jaxdist.storage.home import cache_folder

TFDS_VERSION = re.compile(r"\d+\.\d+\.\d+")
MOST_BYTES = 2**20  # Larger files are taken to be data, not settings.
CODE = {".py", ".pyc", ".so"}  # `config_modules.py` records imported modules.
# This begins all names in `compute_checksums`, and tells them from the names of modules.
BESIDE = "./"

# The id of each listening thread, and the paths that it has opened.
_listeners: list[tuple[int, list[str]]] = []
_hooked: list[bool] = []


@contextlib.contextmanager
def recording_opened_files() -> Iterator[list[str]]:
    """Yields a list to which the path of every file that this thread opens for reading is added."""
    if not _hooked:
        _hooked.append(True)
        sys.addaudithook(_record_opened_file)
    opened: list[str] = []
    listener = (threading.get_ident(), opened)
    _listeners.append(listener)
    try:
        yield opened
    finally:
        _listeners[:] = [other for other in _listeners if other is not listener]


def compute_checksums(opened: list[str], config: Path) -> dict[str, str]:
    """The SHA-256 of each small file below the config's folder or the working directory, by relative path.

    Args:
      opened: the paths collected by `recording_opened_files`.
      config: the config file.
    """
    config_folder = config.resolve().parent
    places = {config_folder, Path.cwd()} - {Path("/")}
    checksums = {}
    for path in map(Path, sorted(set(opened))):
        if path.suffix in CODE or not any(_is_visible_in(place, path) for place in places):
            continue
        with contextlib.suppress(OSError):
            if path.is_file() and path.stat().st_size <= MOST_BYTES and not _is_prepared_data(path):
                name = f"{BESIDE}{os.path.relpath(path, config_folder)}"
                checksums[name] = hashlib.sha256(path.read_bytes()).hexdigest()
    return checksums


def _is_prepared_data(path: Path) -> bool:
    """Whether a file belongs to a data set of TFDS or to jaxdist's cache.

    Which of these files a process opens depends on whether it is the one that fills the cache.
    """
    cache = cache_folder()
    if cache is not None and path.is_relative_to(cache):
        return True
    versions = (folder for folder in path.parents if TFDS_VERSION.fullmatch(folder.name))
    return any((folder / "dataset_info.json").is_file() for folder in versions)


def _is_visible_in(place: Path, path: Path) -> bool:
    """Whether a file is below a folder, but not in a hidden folder or an installed package."""
    if not path.is_relative_to(place):
        return False
    parts = path.relative_to(place).parts
    return "site-packages" not in parts and not any(part.startswith(".") for part in parts)


def _record_opened_file(event: str, arguments: tuple[Any, ...]) -> None:
    if event != "open" or not _listeners:
        return
    path, mode, flags = arguments
    if _is_for_writing(mode, flags) or not isinstance(path, str | os.PathLike):
        return

    with contextlib.suppress(OSError):  # The working directory was deleted.
        # The path is resolved now, because a config may change the working directory.
        absolute = os.path.abspath(os.fspath(path))
        for thread, opened in _listeners:
            if thread == threading.get_ident():
                opened.append(absolute)


def _is_for_writing(mode: str | None, flags: int) -> bool:
    """Whether a file is opened for writing. `os.open` has flags, and no mode."""
    if mode is None:
        return bool(flags & (os.O_WRONLY | os.O_RDWR))
    return any(letter in mode for letter in "wax+")
