"""The folder of a prepared data set, which is only read, and its place in jaxdist's cache."""

import contextlib
import hashlib
import json
import os
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Any

from jaxdist.data.tfds_reading.progress import Progress
from jaxdist.errors import Refused
from jaxdist.storage import array_cache, home, paths, transfers
from jaxdist.storage.downloader import DOWNLOADS_AT_ONCE, Downloader
from jaxdist.storage.shard_cache import Entry

FORMAT = 1  # increase it when anything in the cache is made differently
# Those of the description, the names of classes, and vocabularies.
METADATA_SUFFIXES = (".json", ".txt", ".subwords", ".tokens", ".bytes")


class Folder:
    """One version of a prepared data set, on a disk or in object storage.

    Attributes:
      path: the folder that has `dataset_info.json`.
      name: the name of the data set, for messages.
      cache: a local folder for whatever is derived from the files. It is another one if any of them changes.
    """

    def __init__(self, path: Path, name: str) -> None:
        self.path = path
        self.name = name
        self._versions = _list_file_versions(path)
        self._downloader = Downloader()
        key = make_key(str(path), self._versions, FORMAT)
        self.cache = home.cache_or_temporary_folder() / "tfds" / f"{path.parent.name}-{key}"

    def get_size(self, name: str) -> int:
        """The bytes of a file; rejects one that is missing."""
        if name not in self._versions:
            raise Refused(f"{self.path} lacks the file {name}: copy the whole folder again")
        return self._versions[name][0]

    def locate_shard(self, name: str) -> Entry | Path:
        """The path of a local file, or the entry of a remote one for the cache of shards."""
        size_bytes = self.get_size(name)
        if not paths.is_remote(self.path):
            return self.path / name
        download = partial(self._downloader.download, self.path / name, size_bytes=size_bytes)
        return Entry(make_key(self.cache.name, name), size_bytes, download)

    def fetch_file(self, name: str) -> Path:
        """Returns the local path of a file; one in object storage is downloaded once, and kept."""
        entry = self.locate_shard(name)
        if not isinstance(entry, Entry):
            return entry

        copy = self.cache / "files" / name
        with array_cache.lock_folder(copy):
            if not copy.exists():
                unfinished = self.cache / "unfinished" / name
                with paths.explain_os_errors(self.cache, name):
                    unfinished.parent.mkdir(parents=True, exist_ok=True)
                entry.write(unfinished)
                with paths.explain_os_errors(self.cache, name), unfinished.open("rb") as handle:
                    os.fsync(handle.fileno())
                    unfinished.replace(copy)
        return copy

    def fetch_files(self, names: Iterable[str]) -> None:
        """Does `fetch_file` for several files at a time.

        Raises:
          Refused: they would not fit on the disk.
        """
        sizes = {name: self.get_size(name) for name in names}
        if not paths.is_remote(self.path):
            return
        self._check_room(sizes)
        progress = Progress(f"downloading {self.name}", len(sizes))

        def fetch(name: str) -> None:
            self.fetch_file(name)
            progress.advance()

        transfers.for_each(fetch, sizes, at_once=DOWNLOADS_AT_ONCE)

    def fetch_metadata(self) -> Path:
        """Returns a local folder with the files that describe the data set."""
        self.fetch_files(name for name in self._versions if name.endswith(METADATA_SUFFIXES))
        return self.fetch_file("dataset_info.json").parent

    def _check_room(self, sizes: dict[str, int]) -> None:
        # Another process of this host may be downloading, so the free space is read first.
        existing = next(folder for folder in (self.cache, *self.cache.parents) if folder.exists())
        free_bytes = paths.free_bytes(existing)
        missing_bytes = sum(size - self._count_fetched_bytes(name) for name, size in sizes.items())
        if free_bytes is not None and missing_bytes > free_bytes:
            raise Refused(
                f"{self.name} needs another {missing_bytes / 1e9:.3g} GB in {self.cache}, which has "
                f"{free_bytes / 1e9:.3g} GB free: set XDG_CACHE_HOME to a larger disk, or stream it with "
                "streaming=True or jd.data.tfds.stream"
            )

    def _count_fetched_bytes(self, name: str) -> int:
        for folder in ("unfinished", "files"):
            with contextlib.suppress(OSError):
                return (self.cache / folder / name).stat().st_size
        return 0


def make_key(*values: Any) -> str:
    """Hashes values into a file name; those that JSON lacks count by their `repr`."""
    text = json.dumps(values, sort_keys=True, default=repr)
    return hashlib.sha256(text.encode()).hexdigest()[:16]


@paths.retry_requests
def _list_file_versions(path: Path) -> dict[str, list[Any]]:
    """Maps the name of each file in a folder to values that change when the file does."""
    versions = {}
    store = paths.get_file_system(path)
    if store:
        for entry in store.ls(str(path), detail=True):
            if entry["type"] == "file":
                versions[Path(entry["name"]).name] = paths.get_version(entry)
    else:
        for file in filter(Path.is_file, path.iterdir()):
            status = file.stat()
            versions[file.name] = [status.st_size, status.st_mtime_ns]
    return versions
