"""The identity of data that are not read whole: the names and versions of their files, from a listing."""

import base64
import datetime
import hashlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

from jaxdist.errors import Refused
from jaxdist.storage import paths

LISTED_FIELDS = ("size", "ETag", "etag", "generation", "md5Hash", "mtime", "created")

# For each field of `FileVersion` that all files have, a digest of its values.
Identity = dict[str, str]


class FileVersion(NamedTuple):
    """What a listing says of a file. A field that the store lacks is empty.

    Attributes:
      name: its name without the folder.
      size_bytes: its size.
      listed: the values that change whenever it is written. The keys of caches are made of these.
      md5: a hash of the content, as GCS has it for an object that was uploaded in one piece.
      crc32c: the checksum that GCS has of every object.
      tag: S3's ETag, or else the MD5 in that form. An upload in parts or an encryption changes it too.
      date: when it was written.
    """

    name: str
    size_bytes: int
    listed: tuple[Any, ...]
    md5: str = ""
    crc32c: str = ""
    tag: str = ""
    date: str = ""


def read_version(details: Mapping[str, Any]) -> FileVersion:
    """Reads an entry of fsspec's `ls`, `glob` or `info`."""
    md5 = base64.b64decode(details.get("md5Hash") or "").hex()
    date = details.get("mtime") or details.get("LastModified") or details.get("created") or ""
    if isinstance(date, datetime.datetime):
        date = date.timestamp()
    return FileVersion(
        name=Path(details["name"]).name,
        size_bytes=details["size"],
        listed=tuple(details.get(field) for field in LISTED_FIELDS),
        md5=md5,
        crc32c=details.get("crc32c") or "",
        tag=md5 or str(details.get("ETag") or "").strip('"'),
        date=str(date),
    )


@paths.retry_requests
def list_versions(folder: Path) -> dict[str, FileVersion]:
    """The files of a folder, on a disk or in object storage, by their names."""
    store = paths.get_file_system(folder)
    if store:
        entries = store.ls(str(folder), detail=True)
        versions = [read_version(entry) for entry in entries if entry["type"] == "file"]
    else:
        versions = [_read_local_version(file) for file in folder.iterdir() if file.is_file()]
    return {version.name: version for version in versions}


def _read_local_version(file: Path) -> FileVersion:
    status = file.stat()
    listed = (status.st_size, status.st_mtime_ns)
    # A copy that keeps the dates may round them to seconds.
    return FileVersion(file.name, status.st_size, listed, date=str(int(status.st_mtime)))


def identify(files: Sequence[FileVersion]) -> Identity:
    """Sums up some files in the order in which they are read, without the place where they are."""
    values: dict[str, list[Any]] = {"size_bytes": [file.size_bytes for file in files]}
    for field in ("md5", "crc32c", "tag"):
        if all(getattr(file, field) for file in files):
            values[field] = [getattr(file, field) for file in files]
    if all(file.date for file in files):
        values["date"] = [(file.name, file.date) for file in files]
    return {field: hashlib.sha256(repr(x).encode()).hexdigest()[:16] for field, x in values.items()}


def compare(old: Identity, new: Identity) -> Literal["same", "changed", "unknown"]:
    """Whether files have the same content, by the most telling field that both identities have.

    >>> file = FileVersion("a", 10, (), crc32c="AAAA", date="1")
    >>> others = [file._replace(date="2"), file._replace(crc32c="BBBB"), FileVersion("a", 10, (), date="2")]
    >>> [compare(identify([file]), identify([other])) for other in others]
    ['same', 'changed', 'unknown']
    """
    if old == new:
        return "same"
    if old["size_bytes"] != new["size_bytes"]:
        return "changed"
    for field in ("md5", "crc32c"):
        if field in old and field in new:
            return "same" if old[field] == new[field] else "changed"
    for field in ("tag", "date"):
        if field in old and field in new:
            return "same" if old[field] == new[field] else "unknown"
    return "unknown"


def check_unchanged(file: Path, version: FileVersion, *, is_complete: bool) -> None:
    """Rejects a remote file that was just read, if it may differ from its version in a listing.

    Args:
      is_complete: whether as many bytes have arrived as were expected.
    """
    if not is_complete or compare(identify([version]), identify([_fetch_version(file)])) != "same":
        raise Refused(
            f"{file} has changed since the run began: restore it, or run the same command again, which "
            "compares the data with those of the run"
        )


@paths.retry_requests
def _fetch_version(file: Path) -> FileVersion:
    return read_version(paths.get_file_system(file).info(str(file)))
