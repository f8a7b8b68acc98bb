"""The folder of a prepared data set, which is only read, and its place in jaxdist's cache."""

import contextlib
import hashlib
import json
import os
import re
from collections.abc import Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from jaxdist.data.readers.file_search import SIDE_FILE
from jaxdist.data.tfds_reading.progress import Progress
from jaxdist.errors import Refused
from jaxdist.storage import array_cache, home, paths, transfers
from jaxdist.storage.downloader import DOWNLOADS_AT_ONCE, Downloader
from jaxdist.storage.file_versions import FileVersion, list_versions
from jaxdist.storage.shard_cache import Entry

FORMAT = 1  # increase it when anything in the cache is made differently
# Those of the description, the names of classes, and vocabularies.
METADATA_SUFFIXES = (".json", ".txt", ".subwords", ".tokens", ".bytes")
DESCRIPTION_FILES = ("dataset_info.json", "features.json", "metadata.json")
SHARD_NAME = re.compile(r"-\d+-of-\d+|\.(tfrecord|array_record|parquet|riegeli)")


class Folder:
    """One version of a prepared data set, on a disk or in object storage.

    Attributes:
      path: the folder that has `dataset_info.json`.
      name: the name of the data set, for messages.
      cache: a local folder for whatever is derived from the files. It is another one if a file of the data
        set changes.
    """

    def __init__(self, path: Path, name: str) -> None:
        self.path = path
        self.name = name
        self._versions = list_versions(path)
        self._downloader = Downloader()
        self.cache = _find_cache(path, self._versions)

    def get_version(self, name: str) -> FileVersion:
        """What the listing says of a file; rejects one that is missing."""
        if name not in self._versions:
            raise Refused(f"{self.path} lacks the file {name}: copy the whole folder again")
        return self._versions[name]

    def locate_shard(self, name: str) -> Entry | Path:
        """The path of a local file, or the entry of a remote one for the cache of shards."""
        version = self.get_version(name)
        if not paths.is_remote(self.path):
            return self.path / name
        download = partial(self._downloader.download, self.path / name, version=version)
        return Entry(make_key(self.cache.name, name), version.size_bytes, download)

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
        sizes = {name: self.get_version(name).size_bytes for name in names}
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
        self.fetch_files(filter(_is_metadata, self._versions))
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


def _find_cache(path: Path, versions: Mapping[str, FileVersion]) -> Path:
    """The cache of the files that are read. A README or a checksum file beside them does not change it."""

    shards = [name for name in versions if SHARD_NAME.search(name)]
    # A data set may have its own pattern for the names of its shards.
    names = [*(shards or versions), *filter(_is_metadata, versions)]
    listed = {name: versions[name].listed for name in names if not SIDE_FILE.match(name)}
    key = make_key(str(path), listed, FORMAT)
    return home.cache_or_temporary_folder() / "tfds" / f"{path.parent.name}-{key}"


def _is_metadata(name: str) -> bool:
    """Whether TFDS may read a file. Those of features have names such as `label.labels.txt`."""
    if SIDE_FILE.match(name):
        return False
    return name in DESCRIPTION_FILES or (name.endswith(METADATA_SUFFIXES) and name.count(".") > 1)
