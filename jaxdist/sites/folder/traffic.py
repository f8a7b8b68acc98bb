"""Counts the bytes of the files that a process writes to the shared folder, and reads from it."""

import threading
from collections import Counter
from collections.abc import Mapping

from rich.filesize import decimal

from jaxdist.sites.protocol.requests import MESSAGES, SLICES, SNAPSHOTS

DOWNLOADS = "downloads"
RECORDS = "records"
# What the user is told about the uploads to each folder. All others hold records.
UPLOAD_KINDS = {
    MESSAGES: "messages",
    SLICES: "messages",
    SNAPSHOTS: "snapshots",
    "initial": "initialization",
}


class Traffic:
    """The bytes as they are stored, after compression and sealing. Any thread may count."""

    def __init__(self) -> None:
        self._bytes = Counter[str]()
        self._lock = threading.Lock()

    def count_upload(self, name: str, size_bytes: int) -> None:
        """Adds a file that was written, given by its path in the shared folder."""
        kind = UPLOAD_KINDS.get(name.partition("/")[0], RECORDS)
        with self._lock:
            self._bytes[kind] += size_bytes

    def count_download(self, size_bytes: int) -> None:
        """Adds a file that was read."""
        with self._lock:
            self._bytes[DOWNLOADS] += size_bytes

    def get_counts(self) -> dict[str, int]:
        """The bytes so far of each kind of upload, and of `DOWNLOADS`."""
        with self._lock:
            return dict(self._bytes)


def as_metrics(counts: Mapping[str, int]) -> dict[str, int]:
    """The totals of both directions."""
    downloaded = counts.get(DOWNLOADS, 0)
    return {
        "outer_bytes_uploaded": sum(counts.values()) - downloaded,
        "outer_bytes_downloaded": downloaded,
    }


def describe_traffic(counts: Mapping[str, int]) -> str:
    """Tells the user what the bytes were spent on.

    >>> print(describe_traffic({"snapshots": 2000, "messages": 5000, DOWNLOADS: 4000}))
    since its start, this site has downloaded 4.0 kB and uploaded 7.0 kB (messages 5.0 kB, snapshots 2.0 kB)
    """
    uploads = Counter(counts)
    downloaded = uploads.pop(DOWNLOADS, 0)
    kinds = ", ".join(f"{kind} {decimal(size)}" for kind, size in uploads.most_common())
    uploaded = f"{decimal(uploads.total())} ({kinds})" if uploads.total() else "nothing"
    return (
        f"since its start, this site has downloaded {decimal(downloaded)} and uploaded {uploaded}"
    )
