"""Decodes features of all examples of a split into arrays."""

import contextlib
import os
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO, Any

import numpy as np

from jaxdist.data.tfds_reading import features
from jaxdist.data.tfds_reading.features import Fields, Leaf
from jaxdist.data.tfds_reading.folder import Folder
from jaxdist.data.tfds_reading.progress import track
from jaxdist.errors import Refused
from jaxdist.storage import paths
from jaxdist.storage.array_cache import Arrays

ROWS_AT_ONCE = 256
DECODING_ERRORS = (ValueError, OSError, NotImplementedError)


class ColumnWriter:
    """Collects the rows of an array in a file, because they may not fit in memory."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._first_row: np.ndarray | None = None

    def append(self, value: Any) -> str | None:
        """Adds a row, or returns why the value cannot be one."""
        if value is None:
            return "missing in some examples"
        try:
            row = np.asarray(value)
        except ValueError:
            return "varying shape"
        if row.dtype.kind not in "biuf":
            return "not numeric"
        if self._first_row is None:
            self._first_row = row
        if row.shape != self._first_row.shape:
            return "varying shape"
        self._file.write(row.astype(self._first_row.dtype, copy=False).tobytes())
        return None

    def finish(self, rows: int) -> np.ndarray:
        """Maps the rows into memory."""
        assert self._first_row is not None
        shape = (rows, *self._first_row.shape)
        if not self._first_row.size:
            return np.empty(shape, self._first_row.dtype)
        self._file.flush()
        return np.asarray(np.memmap(self._file, self._first_row.dtype, "r", shape=shape))


def select_leaves(source: Any, names: Sequence[str], *, folder: Folder) -> list[Leaf]:
    """Finds the features with these names and those inside of them; all, if there are no names."""
    leaves = list(features.list_leaves(source.dataset_info.features))
    selected = {}
    for name in names:
        matches = {leaf.name: leaf for leaf in leaves if f"{leaf.name}/".startswith(f"{name}/")}
        if not matches:
            choices = ", ".join(leaf.name for leaf in leaves)
            raise Refused(f"{folder.name} has no feature {name!r}: write one or more of {choices}")
        selected.update(matches)
    return list(selected.values()) or leaves


def decode_dense(
    source: Any, leaves: Sequence[Leaf], *, folder: Folder
) -> tuple[Arrays, dict[str, str]]:
    """Returns the features that are numeric and of one shape, and for each other one why it is not."""
    reasons = {leaf.name: "text" for leaf in leaves if leaf.is_string}
    remaining = [leaf for leaf in leaves if not leaf.is_string]

    with contextlib.ExitStack() as stack:
        stack.enter_context(paths.explain_os_errors(folder.cache, f"the arrays of {folder.name}"))
        writers = {
            leaf.name: ColumnWriter(stack.enter_context(_open_temporary_file(folder.cache)))
            for leaf in remaining
        }
        for fields in _read_all(source, folder):
            for leaf in remaining:
                reason = _append_feature(writers[leaf.name], leaf, fields)
                if reason:
                    reasons[leaf.name] = reason
            remaining = [leaf for leaf in remaining if leaf.name not in reasons]
            if not remaining:
                break
        arrays = {leaf.name: _narrow(writers[leaf.name].finish(len(source))) for leaf in remaining}
    return arrays, reasons


def decode_objects(source: Any, leaves: Sequence[Leaf], *, folder: Folder) -> Arrays:
    """Decodes features of any kind into arrays with one Python object per example."""
    arrays = {leaf.name: np.empty(len(source), object) for leaf in leaves}
    for row, fields in enumerate(_read_all(source, folder)):
        for leaf in leaves:
            try:
                arrays[leaf.name][row] = features.decode(leaf, fields)
            except DECODING_ERRORS as error:
                raise Refused(
                    f"{leaf.name!r} of example {row} of {folder.name} cannot be decoded "
                    f"({_describe_error(error)}): leave it out of features="
                ) from None
    for array in arrays.values():
        array.setflags(write=False)
    return arrays


def _append_feature(writer: ColumnWriter, leaf: Leaf, fields: Fields) -> str | None:
    try:
        value = features.decode(leaf, fields)
    except DECODING_ERRORS as error:
        return f"cannot be decoded: {_describe_error(error)}"
    return writer.append(value)


def _describe_error(error: Exception) -> str:
    return " ".join(str(error).split())[:200] or type(error).__name__


def _read_all(source: Any, folder: Folder) -> Iterator[Fields]:
    rows = range(len(source))
    for start in track(rows[::ROWS_AT_ONCE], f"decoding {folder.name}"):
        yield from features.read_fields(source, rows[start : start + ROWS_AT_ONCE])


def _open_temporary_file(folder: Path) -> IO[bytes]:
    """Opens a file without a name, on the disk of the cache if that is writable."""
    return tempfile.TemporaryFile(dir=folder if os.access(folder, os.W_OK) else None)


def _narrow(array: np.ndarray) -> np.ndarray:
    """Converts int64 to int32, as JAX would, if all values fit."""
    is_unsigned_scalar = array.dtype == np.uint64 and array.ndim == 1
    if array.dtype != np.int64 and not is_unsigned_scalar:
        return array
    int32 = np.iinfo(np.int32)
    fits = int32.min <= array.min(initial=0) and array.max(initial=0) <= int32.max
    return array.astype(np.int32) if fits else array
