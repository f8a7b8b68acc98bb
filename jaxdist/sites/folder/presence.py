"""Whether a site is running, by its lock in the shared folder; no clocks of different hosts are compared."""

import threading
import time
from pathlib import Path
from typing import Any, NamedTuple

from jaxdist.sites.protocol.requests import LOCKS
from jaxdist.storage import file_lock, lease, paths

# A lock in object storage is abandoned after this time without a renewal. One renewal may fail.
SILENT_SECONDS = 20.0
# The clock of one host runs at most this much faster than that of another.
CLOCK_RATIO = 1.001


def lock_folder(root: Path, site: int) -> Path:
    """The folder that a site locks while it runs."""
    return root / LOCKS / str(site)


def has_died(root: Path, site: int) -> bool:
    """Whether a site has left a lock that nobody holds; object storage does not show that at once."""
    lock = lock_folder(root, site) / lease.LOCK
    return not paths.is_remote(lock) and lock.exists() and file_lock.is_free(lock)


class Sighting(NamedTuple):
    """A lock in object storage, with times on the clock of its observer.

    Attributes:
      read_at: when it was last read.
      renewed_by: the latest time at which it can have been written.
    """

    lock: dict[str, Any]
    read_at: float
    renewed_by: float
    is_abandoned: bool = False


class Presence:
    """Watches the locks of sites, from any thread.

    In a folder, the kernel releases the lock of a dead site at once. In object storage, a lock that is not
    renewed belongs to no running site, unless this process could not renew its lock either.
    """

    def __init__(self, root: Path) -> None:
        self._root = root
        self._sightings: dict[int, Sighting] = {}
        self._thread_locks: dict[int, threading.Lock] = {}

    def is_running(self, site: int, now: float) -> bool:
        """Whether a site is running, judged from this and earlier calls; `now` is in seconds."""
        began = time.monotonic()
        folder = lock_folder(self._root, site)
        if not paths.is_remote(folder):
            return (folder / lease.LOCK).exists() and not file_lock.is_free(folder / lease.LOCK)

        with self._thread_locks.setdefault(site, threading.Lock()):
            lock = lease.read_lease(folder)
            sighting = Sighting(lock, now, now + time.monotonic() - began)
            sighting = _merge_sightings(self._sightings.get(site, sighting), sighting)
            if min(now - sighting.renewed_by, lease.measure_healthy_seconds()) >= SILENT_SECONDS:
                sighting = sighting._replace(is_abandoned=True)
            self._sightings[site] = sighting
        return bool(lock) and not sighting.is_abandoned


def _merge_sightings(old: Sighting, new: Sighting) -> Sighting:
    """A lock that has changed may still be old. Its owner's clock shows how long the renewals went on."""
    if old.lock == new.lock:
        return old._replace(read_at=new.read_at)

    old_time = old.lock.get("time")
    new_time = new.lock.get("time")
    if not (isinstance(old_time, float) and isinstance(new_time, float)):
        return new
    is_renewal = old.lock.get("token") == new.lock.get("token") and old_time < new_time
    if not is_renewal:
        return new
    renewed_by = max(old.renewed_by + CLOCK_RATIO * (new_time - old_time), old.read_at)
    return new._replace(renewed_by=min(renewed_by, new.renewed_by))
