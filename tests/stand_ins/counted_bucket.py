"""A bucket in the memory of this process that counts what is read from it."""

import contextlib
import secrets
import threading
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

from fsspec.implementations.memory import MemoryFileSystem

from jaxdist.storage import paths, transfers

READ_RANGE = MemoryFileSystem.cat_file
WRITE = MemoryFileSystem.pipe_file


def upload(folder: Path, url: str) -> None:
    """Copies all files below a folder."""
    transfers.upload(folder, paths.folder(url), paths.sizes_below(folder))


def wait_for_downloads() -> None:
    """Waits until no stream fetches ahead."""
    for thread in threading.enumerate():
        if thread.name == "shards":
            thread.join()


def write_object(store: MemoryFileSystem, path: str, value: bytes, mode: str = "overwrite") -> None:
    """Replaces an object, as a real bucket does. A file in memory would keep its only date."""
    if mode == "overwrite" and store.isfile(path):
        store.rm_file(path)
    WRITE(store, path, value, mode)


class CountedBucket:
    """Has a `url`, and in `read_bytes` the bytes that were read of each file, by its name."""

    def __init__(self) -> None:
        self.url = f"memory://{secrets.token_hex(6)}"
        self.read_bytes = Counter()
        self._lock = threading.Lock()

    def read_range(self, path: str, start: int | None = None, end: int | None = None) -> bytes:
        content = READ_RANGE(MemoryFileSystem(), path, start, end)
        with self._lock:
            self.read_bytes[Path(path).name] += len(content)
        return content

    def download(self, path: str, copy: str, **options: object) -> None:
        Path(copy).write_bytes(self.read_range(path))

    def take_counts(self, part: str = "") -> Counter:
        """The counts since the last call, of the files that have some text in their name."""
        wait_for_downloads()
        counts = Counter({name: size for name, size in self.read_bytes.items() if part in name})
        self.read_bytes.clear()
        return counts


@contextlib.contextmanager
def serving() -> Iterator[CountedBucket]:
    """Yields a new, empty bucket."""
    bucket = CountedBucket()
    with mock.patch.multiple(
        MemoryFileSystem,
        cat_file=bucket.read_range,
        get_file=bucket.download,
        pipe_file=write_object,
    ):
        try:
            yield bucket
        finally:
            wait_for_downloads()
            paths.remove(paths.folder(bucket.url))
