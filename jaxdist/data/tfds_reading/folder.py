"""The folder of a prepared data set, which is only read, and its place in jaxdist's cache."""

import hashlib
import json
import os
import tempfile
from pathlib import Path
from typing import Any

from jaxdist.errors import Refused
from jaxdist.storage import array_cache, home, paths, transfers

FORMAT = 1  # increase it when anything in the cache is made differently
# What the listings of object stores call the values that change with a file.
VERSION_FIELDS = ("size", "ETag", "etag", "generation", "md5Hash", "mtime", "created")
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
        root = home.cache_folder() or Path(tempfile.gettempdir(), "jaxdist")
        key = make_key(str(path), self._versions, FORMAT)
        self.cache = root / "tfds" / f"{path.parent.name}-{key}"

    def fetch_file(self, name: str) -> Path:
        """Returns the local path of a file; one in object storage is downloaded once."""
        if name not in self._versions:
            raise Refused(f"{self.path} lacks the file {name}: copy the whole folder again")
        if not paths.is_remote(self.path):
            return self.path / name

        copy = self.cache / "files" / name
        with array_cache.exclusive(copy), paths.explain_os_errors(copy.parent, name):
            if not copy.exists():
                unfinished = self.cache / "unfinished"
                transfers.download(self.path, unfinished, [name])
                with (unfinished / name).open("rb") as handle:
                    os.fsync(handle.fileno())
                (unfinished / name).replace(copy)
        return copy

    def fetch_metadata(self) -> Path:
        """Returns a local folder with the files that describe the data set."""
        for name in self._versions:
            if name.endswith(METADATA_SUFFIXES):
                self.fetch_file(name)
        return self.fetch_file("dataset_info.json").parent


def make_key(*values: Any) -> str:
    """Hashes values into a file name; those that JSON lacks count by their `repr`."""
    text = json.dumps(values, sort_keys=True, default=repr)
    return hashlib.sha256(text.encode()).hexdigest()[:16]


@paths.retried
def _list_file_versions(path: Path) -> dict[str, list[Any]]:
    """Maps the name of each file in a folder to values that change when the file does."""
    versions = {}
    store = paths.is_remote(path)
    if store:
        for entry in store.ls(str(path), detail=True):
            if entry["type"] == "file":
                versions[Path(entry["name"]).name] = [entry.get(x) for x in VERSION_FIELDS]
    else:
        for file in filter(Path.is_file, path.iterdir()):
            status = file.stat()
            versions[file.name] = [status.st_size, status.st_mtime_ns]
    return versions
