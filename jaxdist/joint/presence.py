"""Whether a site is running, by its lock in the shared folder; no clocks of different hosts are compared."""

from pathlib import Path
from typing import Any

from jaxdist.storage import file_lock, lease, paths

LOCKS = "jobs"


def lock_folder(root: Path, site: int) -> Path:
    """The folder that a site locks while it runs."""
    return root / LOCKS / str(site)


def has_died(root: Path, site: int) -> bool:
    """Whether a site has left a lock that nobody holds; object storage does not show that at once."""
    lock = lock_folder(root, site) / lease.LOCK
    return not paths.is_remote(lock) and lock.exists() and file_lock.is_free(lock)


class Presence:
    """Watches the locks of sites. In object storage a lock that is not renewed belongs to no running site."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._seen: dict[int, tuple[dict[str, Any], float]] = {}

    def is_running(self, site: int, now: float) -> bool:
        """Whether a site is running, judged from this and earlier calls; `now` is in seconds."""
        folder = lock_folder(self._root, site)
        if not paths.is_remote(folder):
            return (folder / lease.LOCK).exists() and not file_lock.is_free(folder / lease.LOCK)
        lock = lease.read_lease(folder)
        if site not in self._seen or self._seen[site][0] != lock:
            self._seen[site] = lock, now
        return bool(lock) and now - self._seen[site][1] < lease.STALE_SECONDS
