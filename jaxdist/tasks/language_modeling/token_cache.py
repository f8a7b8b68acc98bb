"""Keeps the tokens of a source on disk, so that they are made once and may be larger than memory."""

import hashlib
import json
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np

from jaxdist.data.readers.byte_streams import open_file
from jaxdist.errors import Refused
from jaxdist.storage import home, paths
from jaxdist.storage.array_cache import cached
from jaxdist.tasks.language_modeling.examples import Reader
from jaxdist.tasks.language_modeling.row_stream import Arrays
from jaxdist.type_aliases import StrPath

FORMAT = 4  # increase it when the cached arrays are made differently


def kept(reader: Reader, parts: Callable[[], Iterator[Arrays]], *, about: Sequence[Any]) -> Arrays:
    """Arrays that are made piece by piece, by one of the processes that share the cache, and then mapped.

    Args:
      reader: the arrays are made again when its source or its options change.
      parts: `parts()` yields the next pieces of some arrays, by name.
      about: all else that the arrays depend on, as JSON.
    """
    files, options, content = reader.source.files, reader.options, hashlib.sha256()
    for row in reader.source.rows:
        content.update(json.dumps(row, default=_as_json, skipkeys=True).encode())
    names = [*map(os.path.abspath, files), content.hexdigest()]
    if options.skip_bad_records:
        about = [*about, int(options.skip_bad_records)]
    if not reader.follows_marks:
        about = [*about, "ignores marks"]
    key = _digest(names, options.columns, options.encoding, *about)
    # The cache of a changed file replaces the old one.
    place = _folder(options.cache) / f"{files[0].name[:60] if files else 'records'}-{key}"
    folder = place / _digest([*map(_state, files)], FORMAT)

    def make() -> Arrays:
        for old in place.iterdir() if place.is_dir() else ():
            if old.is_dir():
                shutil.rmtree(old, ignore_errors=True)
        with paths.explain_os_errors(place, "the tokens"), ExitStack() as stack:
            unfinished: dict[str, tuple[Any, np.dtype]] = {}
            for name, x in (piece for part in parts() for piece in part.items()):
                if name not in unfinished:
                    unfinished[name] = stack.enter_context(_unnamed_file(place)), x.dtype
                unfinished[name][0].write(x.tobytes())
            return {name: _mapped(*each) for name, each in unfinished.items()}

    return cached(folder, make)


def _mapped(file: Any, dtype: np.dtype) -> np.ndarray:
    file.flush()
    count = file.tell() // dtype.itemsize
    return np.memmap(file, dtype, "r", shape=count) if count else np.empty(0, dtype)


def dtype_of(tokenizer: Any) -> Any:
    """The smaller of two dtypes that holds every token."""
    # A vocabulary may have gaps, and then fewer tokens than its largest number.
    return np.uint16 if max(tokenizer.get_vocab().values(), default=0) < 1 << 16 else np.uint32


def as_array(value: Any) -> np.ndarray:
    """A value as the bytes of its JSON text, which `json.loads(array.tobytes())` reads back."""
    return np.frombuffer(json.dumps(value).encode(), np.uint8)


def _as_json(value: Any) -> Any:
    if isinstance(value, np.ndarray | np.generic):
        return value.tolist()
    return {**value} if hasattr(value, "keys") else str(value)


def _folder(cache: StrPath | None) -> Path:
    if cache is not None:
        return home.expanded(os.fspath(cache))
    return (home.cache_folder() or Path(tempfile.gettempdir(), "jaxdist")) / "tokens"


def _unnamed_file(folder: Path) -> Any:
    """An anonymous temporary file, in `folder` if that is writable."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        return tempfile.TemporaryFile(dir=folder)
    except OSError:
        return tempfile.TemporaryFile()


def _state(path: Path) -> list[int]:
    """Values that change when a file does. It is always opened, so that a run's record always lists it."""
    if path.is_fifo():
        raise Refused(f"{path} is a pipe, which can be read only once: save it as a file")
    with open_file(path) as file:
        about = os.fstat(file.fileno())
    # Archives and `cp -p` set the modification time, but cannot set the time of the last change.
    return [about.st_size, about.st_mtime_ns, about.st_ctime_ns]


def _digest(*values: Any) -> str:
    return hashlib.sha256(json.dumps(values).encode()).hexdigest()[:16]
