"""A cache of downloaded shards with a size limit, which all processes of a host share.

Each user of the cache lists the files that it needs, and those that it will need soon, in a claim. It locks
that file, so the kernel ends the claim when the process ends. The name of a cached file ends in its size,
which lets a download count in full from its start.
"""

import contextlib
import fcntl
import json
import math
import os
import secrets
import shutil
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from jaxdist.errors import NoRoom, Refused
from jaxdist.storage import file_lock, home, paths

LIMIT = "JAXDIST_SHARD_CACHE_GB"
MOST_UNCLAIMED_FILES = 4096  # Their number is limited, because every download lists the folder.
POLL_SECONDS = 0.05


class Entry(NamedTuple):
    """A file that can be cached.

    Attributes:
      key: identifies its content; it can be part of a file name.
      size_bytes: its size.
      write: `write(path)` downloads it.
    """

    key: str
    size_bytes: int
    write: Callable[[Path], None]

    @property
    def name(self) -> str:
        """The name of its file."""
        return f"{self.key}.{self.size_bytes}"


class ShardCache:
    """One user's access to the cache. Its methods may be called from several threads."""

    def __init__(self) -> None:
        self._limit_bytes = _read_limit()
        self._root = home.cache_or_temporary_folder() / "shards"
        self._files = self._root / "files"
        self._unfinished = self._root / "unfinished"
        self._claims = self._root / "claims"
        self._user = secrets.token_hex(8)

        with self._explain_os_errors():
            for folder in (self._files, self._unfinished, self._claims):
                folder.mkdir(parents=True, exist_ok=True)
            with self._lock():
                descriptor = os.open(self._claims / self._user, os.O_RDWR | os.O_CREAT, 0o666)
                weakref.finalize(self, os.close, descriptor)
                fcntl.flock(descriptor, fcntl.LOCK_EX)
                self._descriptor = descriptor
        self.claim(needed=(), upcoming=())

    def claim(self, *, needed: Iterable[Entry], upcoming: Iterable[Entry]) -> None:
        """Replaces this user's claim. Needed files are never evicted, upcoming ones only for needed ones."""
        names = [[entry.name for entry in entries] for entries in (needed, upcoming)]
        text = json.dumps(names).encode()
        with self._explain_os_errors(), self._lock():
            os.pwrite(self._descriptor, text, 0)
            os.ftruncate(self._descriptor, len(text))

    def find(self, entry: Entry) -> Path | None:
        """The file of an entry if it is cached, which counts as a use."""
        file = self._files / entry.name
        with contextlib.suppress(FileNotFoundError):
            if file.stat().st_size == entry.size_bytes:  # A crash of the host may have cut it.
                os.utime(file)
                return file
        return None

    def fetch(self, entry: Entry, *, is_needed: bool) -> Path | None:
        """Returns the file of a claimed entry, which one of the users downloads if necessary.

        Returns:
          None if the entry is not needed yet, and there is no room for it.

        Raises:
          NoRoom: the needed files of all users exceed the limit, or the disk is full.
        """
        unfinished = self._unfinished / f"{self._user}.{entry.name}"
        while True:
            with self._explain_os_errors(), self._lock():
                file = self.find(entry)
                if file is not None:
                    return file

                needed, upcoming = self._read_claims()
                downloads = [name.partition(".")[2] for name in os.listdir(self._unfinished)]
                if entry.name not in downloads:
                    if self._make_room(entry, downloads, needed, upcoming, is_needed=is_needed):
                        unfinished.mkdir()
                        break
                    if not is_needed:
                        return None
                    # A download that nobody needs yet can be evicted once it is complete.
                    if needed.issuperset(downloads):
                        raise NoRoom(self._describe_shortage(needed))
            time.sleep(POLL_SECONDS)

        try:
            entry.write(unfinished / "shard")
            with self._explain_os_errors(), self._lock():
                file = (unfinished / "shard").replace(self._files / entry.name)
                unfinished.rmdir()
            return file
        finally:
            shutil.rmtree(unfinished, ignore_errors=True)

    def _read_claims(self) -> tuple[set[str], set[str]]:
        """The needed and the upcoming files of all users. Removes what ended users have left."""
        needed: set[str] = set()
        upcoming: set[str] = set()
        for claim in self._claims.iterdir():
            if file_lock.is_free(claim):
                claim.unlink()
                continue
            text = claim.read_bytes()
            if text:
                own_needed, own_upcoming = json.loads(text)
                needed.update(own_needed)
                upcoming.update(own_upcoming)
        for folder in self._unfinished.iterdir():
            if not (self._claims / folder.name.partition(".")[0]).exists():
                shutil.rmtree(folder, ignore_errors=True)
        return needed, upcoming

    def _make_room(
        self,
        entry: Entry,
        downloads: list[str],
        needed: set[str],
        upcoming: set[str],
        *,
        is_needed: bool,
    ) -> bool:
        """Evicts files, the least recently used first, so that an entry fits; False if it cannot."""
        names = set(os.listdir(self._files))
        excess_bytes = _sum_sizes([*names, *downloads, entry.name]) - self._find_limit()
        unclaimed = names - needed - upcoming
        excess_files = len(unclaimed) - MOST_UNCLAIMED_FILES
        if excess_bytes <= 0 and excess_files <= 0:
            return True

        candidates = names - needed if is_needed else unclaimed
        if _sum_sizes(candidates) < excess_bytes:
            return False
        used_at = {name: (self._files / name).stat().st_mtime_ns for name in candidates}
        for name in sorted(candidates, key=lambda name: (name in upcoming, used_at[name])):
            if excess_bytes <= 0 and excess_files <= 0:
                break
            # A reader that still has the file open would otherwise keep its disk space.
            os.truncate(self._files / name, 0)
            (self._files / name).unlink()
            excess_bytes -= _sum_sizes([name])
            excess_files -= 1
        return True

    def _find_limit(self) -> int:
        """By default the cache leaves as much space free as it takes."""
        if self._limit_bytes is not None:
            return self._limit_bytes
        unfinished_bytes = 0
        for folder in self._unfinished.iterdir():
            with contextlib.suppress(FileNotFoundError):
                unfinished_bytes += (folder / "shard").stat().st_size
        used_bytes = _sum_sizes(os.listdir(self._files)) + unfinished_bytes
        return (used_bytes + (paths.free_bytes(self._root) or 0)) // 2

    def _describe_shortage(self, needed: set[str]) -> str:
        return (
            f"this host needs {len(needed):,} shards of {_sum_sizes(needed) / 1e9:.3g} GB at once, and the "
            f"cache in {self._root} is limited to {self._find_limit() / 1e9:.3g} GB: set {LIMIT} to twice "
            "the need, or set XDG_CACHE_HOME to a larger disk"
        )

    @contextlib.contextmanager
    def _lock(self) -> Iterator[None]:
        with (self._root / "lock").open("w") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            try:
                yield
            finally:
                fcntl.flock(file, fcntl.LOCK_UN)  # A forked process may have the file open too.

    def _explain_os_errors(self) -> contextlib.AbstractContextManager[None]:
        return paths.explain_os_errors(self._root, "a shard")


def _sum_sizes(names: Iterable[str]) -> int:
    sizes = (name.rpartition(".")[2] for name in names)
    return sum(int(size) for size in sizes if size.isdecimal())


def _read_limit() -> int | None:
    text = os.environ.get(LIMIT)
    if not text:
        return None
    with contextlib.suppress(ValueError):
        if 0 < float(text) < math.inf:
            return round(float(text) * 1e9)
    raise Refused(f"{LIMIT}={text}: expected a positive number of gigabytes; write {LIMIT}=50")
