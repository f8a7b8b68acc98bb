"""The lock of a folder in object storage: an object that its owner renews every few seconds.

Object stores have no `flock`. A second process that finds the lock watches it: if the object changes, its
owner is alive; if it stays the same for `STALE_SECONDS`, or the owner is known to have died on this machine,
the second process takes the lock over. Clocks of different hosts are never compared.

The lock is weaker than `flock`: the owner checks it before each commit, but another process can take it over
between that check and the commit. What both write is still verified by checksum when it is restored.
In other stores than S3 and GCS, a delayed renewal can also undo a takeover, which stops the new owner.
"""

import contextlib
import contextvars
import json
import math
import os
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from jaxdist import limits
from jaxdist.errors import NoRoom, Refused
from jaxdist.storage import conditional_writes, file_lock, paths, retries
from jaxdist.type_aliases import Log
from jaxdist.utils import linux

LOCK = "lock"
RENEW_SECONDS = 7.0
STALE_SECONDS = 30.0
RELEASE_SECONDS = 10.0
# After a takeover, a process waits so long to see whether another one has taken the lock at the same time.
SETTLE_SECONDS = 1.0
POLLS_PER_RENEWAL = 5
MAX_LOCK_BYTES = 10_000


class _Renewal(NamedTuple):
    """When a lock was last renewed, and when it was last renewed late, by `time.monotonic`."""

    renewed_at: float
    late_at: float

    def find_last_delay(self) -> float:
        """The last time at which a renewal was overdue, which may be now."""
        now = time.monotonic()
        is_overdue = now - self.renewed_at >= 2 * RENEW_SECONDS
        return now if is_overdue else self.late_at


# This has an entry for each lock of this process, by its token.
_RENEWALS: dict[str, _Renewal] = {}


@contextlib.contextmanager
def hold_lease(
    folder: Path,
    *,
    log: Log = print,
    get_progress: Callable[[], tuple[str, int]] = lambda: ("", 0),
    is_shared: bool = False,
) -> Iterator[Callable[[], None]]:
    """Holds the lock of a folder during the `with` block.

    Args:
      folder: a folder in object storage, created if missing.
      log: called with a message for the user before a wait.
      get_progress: returns the phase and the step, stored in the lock for `jaxdist status`.
      is_shared: whether others read the lock, who must not learn the host name.

    Yields:
      `assert_lock_held()`: raises an OSError if another process has taken the lock over.

    Raises:
      Refused: another process holds the lock, or the store is not writable.
    """
    lease = _Lease(folder, get_progress, file_lock.describe_process(is_shared=is_shared))
    try:
        paths.make(folder)
        paths.check_store(folder)
        lease.acquire(log)
    except OSError as error:
        fix = paths.suggest_room(
            error, "check that it can be reached and written, or choose another"
        )
        raise Refused(f"--workdir {folder}: {error.strerror or error}; {fix}") from None

    lease.start_renewing()
    try:
        yield lease.assert_held
    finally:
        lease.release()


class _Lease:
    """The lock object of a folder, and the thread that renews it."""

    def __init__(
        self, folder: Path, get_progress: Callable[[], tuple[str, int]], owner: str
    ) -> None:
        self._folder = folder
        self._file = folder / LOCK
        self._get_progress = get_progress
        self._token = secrets.token_hex(8)
        self._owner = {
            "who": owner,
            "token": self._token,
            "pid": os.getpid(),
            "machine": _identify_machine(),
        }
        self._released = threading.Event()
        self._thread = threading.Thread(target=self._keep_renewing, name="lease", daemon=True)

    def acquire(self, log: Log) -> None:
        """Creates the lock, or takes a stale one over. Raises `Refused` if its owner is alive."""
        # The read comes first, because not every store can create an object exclusively.
        while _read_lock(self._file) or not paths.create(self._file, self._format_lock(beat=0)):
            if _is_stale(self._file, log):
                self._take_over()
                return
            lock = _read_lock(self._file)
            if lock:
                raise _make_in_use_error(self._folder, lock)

    def start_renewing(self) -> None:
        """Renews the lock until it is released or lost."""
        _RENEWALS[self._token] = _Renewal(renewed_at=time.monotonic(), late_at=-math.inf)
        self._thread.start()

    def assert_held(self) -> None:
        """Raises `NoRoom` if another process has taken the lock over."""
        lock = _read_lock(self._file)
        if not self._owns(lock):
            holder = lock.get("who", "another process, which removed its lock")
            raise NoRoom(
                f"{self._folder} was taken over by {holder}: this run stops, and commits nothing"
            )

    def release(self) -> None:
        """Removes the lock, unless the store does not answer soon. The lock then becomes stale."""
        self._released.set()
        context = contextvars.copy_context()
        removal = threading.Thread(target=context.run, args=[self._remove], daemon=True)
        removal.start()
        removal.join(RELEASE_SECONDS)

    def _remove(self) -> None:
        """Removes the lock, unless it now belongs to another process."""
        self._thread.join()  # A running renewal would create the lock again.
        del _RENEWALS[self._token]

        with contextlib.suppress(OSError):
            if self._owns(_read_lock(self._file)):
                paths.unlink(self._file)

    def _take_over(self) -> None:
        paths.write(self._file, self._format_lock(beat=0))
        time.sleep(SETTLE_SECONDS)
        lock = _read_lock(self._file)
        if not self._owns(lock):
            raise _make_in_use_error(self._folder, lock)

    def _keep_renewing(self) -> None:
        retries.SECONDS.set(0.0)  # The next renewal is the next attempt.
        beat = 0
        while not self._released.wait(RENEW_SECONDS):
            beat += 1
            # The store may answer at the next renewal, and every commit calls `assert_held` anyway.
            with contextlib.suppress(OSError):
                if not self._renew(beat):
                    return
                late_at = _RENEWALS[self._token].find_last_delay()
                _RENEWALS[self._token] = _Renewal(time.monotonic(), late_at)

    def _renew(self, beat: int) -> bool:
        """Writes the lock again; returns False if it is lost."""
        # The generation is read first, because it must not be newer than the lock.
        generation = conditional_writes.read_generation(self._file)
        lock = _read_lock(self._file)
        if not self._owns(lock):
            return False

        # A write may be delayed until after a takeover, and must not replace the new owner's lock then.
        content = self._format_lock(beat)
        if generation is not None:
            # An earlier renewal that arrives late also fails the condition. The next one then succeeds.
            has_written = conditional_writes.write_if_generation(self._file, content, generation)
            return has_written or self._owns(_read_lock(self._file))
        if paths.is_in_s3(self._file):
            if conditional_writes.write_if_unchanged(
                self._file, content, old_text=json.dumps(lock)
            ):
                return True
            # If the lock is still that of this process, the store cannot check the condition.
            if not self._owns(_read_lock(self._file)):
                return False
        paths.write(self._file, content)
        return True

    def _owns(self, lock: dict[str, Any]) -> bool:
        return lock.get("token") == self._token

    def _format_lock(self, beat: int) -> str:
        phase, step = self._get_progress()
        progress = {"beat": beat, "phase": phase, "step": step, "time": time.time()}
        return json.dumps(self._owner | progress)


def measure_healthy_seconds() -> float:
    """For how long this process has renewed its locks on time, which shows that the store has worked."""
    renewals = list(_RENEWALS.values())  # Other threads change the dict.
    late_at = max((renewal.find_last_delay() for renewal in renewals), default=-math.inf)
    return time.monotonic() - late_at


def read_lease(folder: Path) -> dict[str, Any]:
    """Reads the owner, phase, step and time in a folder's lock; empty if the folder is not locked."""
    return _read_lock(folder / LOCK)


def has_live_owner(folder: Path, log: Log) -> bool:
    """Whether a process holds the lock of a folder; it may take `STALE_SECONDS` to find out."""
    return bool(read_lease(folder)) and not _is_stale(folder / LOCK, log)


def _make_in_use_error(folder: Path, lock: dict[str, Any]) -> Refused:
    holder = lock.get("who", "another process")
    return Refused(
        f"--workdir {folder} is being written to by {holder}: wait for it, or choose another"
    )


def _is_stale(file: Path, log: Log) -> bool:
    """Whether the owner of a lock is gone; watches the lock for up to `STALE_SECONDS`."""
    lock = _read_lock(file)
    if lock.get("machine") == _identify_machine() and not _may_be_running(lock.get("pid")):
        return True
    log(f"waiting up to {STALE_SECONDS:.0f} s to see whether {lock.get('who', '?')} is alive")
    deadline = time.monotonic() + STALE_SECONDS
    while time.monotonic() < deadline:
        time.sleep(min(RENEW_SECONDS, STALE_SECONDS) / POLLS_PER_RENEWAL)
        if _read_lock(file) != lock:
            return False
    return True


def _read_lock(file: Path) -> dict[str, Any]:
    """The content of a lock; empty if there is none, or if it is not a JSON object."""
    try:
        lock = limits.parsed_json(paths.read(file)[:MAX_LOCK_BYTES], file)
    except FileNotFoundError, ValueError:
        return {}
    return lock if isinstance(lock, dict) else {}


def _identify_machine() -> str:
    """Identifies the pid namespace of this boot; random if unknown, so that it never matches."""
    return linux.identify_namespaces("pid") or secrets.token_hex(8)


def _may_be_running(pid: Any) -> bool:
    try:
        os.kill(int(pid), 0)
    except ProcessLookupError:
        return False
    except OSError, TypeError, ValueError:
        return True
    return True
