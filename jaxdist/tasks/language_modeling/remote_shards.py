"""Lists token files in object storage, and reads ranges of their bytes."""

import glob
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple, cast

import numpy as np

from jaxdist.data.readers.file_search import SIDE_FILE, describe_braces, list_names
from jaxdist.errors import Refused
from jaxdist.storage import paths, transfers
from jaxdist.storage.file_versions import FileVersion, check_unchanged, read_version
from jaxdist.tasks.language_modeling.shard_formats import Layout
from jaxdist.utils.result_warnings import warn

REQUESTS_AT_ONCE = 16


class RemoteFile(NamedTuple):
    """An object as a listing shows it.

    Attributes:
      path: its URL.
      version: the rest of the listing's entry.
    """

    path: Path
    version: FileVersion

    @property
    def size_bytes(self) -> int:
        """Its size."""
        return self.version.size_bytes

    def read(self, start: int, end: int) -> bytes:
        """Reads the bytes between two offsets, and checks that the file still has its version."""
        end = min(end, self.size_bytes)
        if start >= end:
            return b""
        with transfers.explain_read_errors(self.path):
            content = paths.read(self.path, start=start, end=end)
            check_unchanged(self.path, self.version, is_complete=len(content) == end - start)
        return content


class RemoteTokens:
    """The tokens of a remote file; each slice of them is one download."""

    def __init__(self, file: RemoteFile, layout: Layout) -> None:
        self._file = file
        self._layout = layout

    def __getitem__(self, place: slice) -> np.ndarray:
        _, dtype, offset = self._layout
        first, end, _ = place.indices(self._layout.count_tokens(self._file.size_bytes))
        content = self._file.read(offset + first * dtype.itemsize, offset + end * dtype.itemsize)
        return np.frombuffer(content, dtype)


def list_urls(given: Any) -> list[str]:
    """The URLs in an argument that names one or several paths or patterns; empty if they are local."""
    named = given if isinstance(given, list | tuple) else [given]
    urls = [str(path) for path in named if "://" in str(path)]
    if 0 < len(urls) < len(named):
        raise Refused(
            f"{list_names(named, 3)} are both URLs and local paths: expected one kind; to mix them, give "
            "each a weight"
        )
    return urls


def find_files(urls: Sequence[str]) -> list[RemoteFile]:
    """The files that some URLs and patterns name, each once.

    Raises:
      Refused: one of them names no file.
    """
    matches = [file for url in urls for file in _match(paths.folder(url))]
    files = {str(file.path): file for file in matches}
    if len(files) < len(matches):
        warn(f"files that are matched several times by {list_names(urls, 3)} are read once")
    return list(files.values())


def _match(pattern: Path) -> list[RemoteFile]:
    remote = cast(Any, pattern)
    try:
        matches = _list_matches(pattern)
    except FileNotFoundError:
        raise Refused(f"the bucket of {pattern} does not exist: correct that URL") from None

    files = []
    for name, details in sorted(matches.items()):
        is_wanted = not glob.has_magic(remote.path) or not SIDE_FILE.match(Path(name).name)
        if details["type"] == "file" and is_wanted:
            files.append(RemoteFile(remote.with_segments(name), read_version(details)))
    if not files:
        folder = pattern.parent if glob.has_magic(remote.path) or pattern.suffix else pattern
        advice = describe_braces(str(pattern)) or f"write a pattern such as '{folder}/*.bin'"
        raise Refused(f"{pattern} names no file: {advice}")
    return files


@paths.retry_requests
def _list_matches(pattern: Path) -> dict[str, Any]:
    remote = cast(Any, pattern)
    return remote.fs.glob(remote.path, detail=True)
