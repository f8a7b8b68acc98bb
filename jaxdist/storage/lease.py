"""The lock of a folder in object storage: an object that its owner renews every few seconds.

Object stores have no `flock`. A second process that finds the lock watches it: if the object changes, its
owner is alive; if it stays the same for `STALE_SECONDS`, or the owner is known to have died on this machine,
the second process takes the lock over. Clocks of different hosts are never compared.

The lock is weaker than `flock`: the owner checks it before each commit, but another process can take it over
between that check and the commit. What both write is still verified by checksum when it is restored.
"""

import contextlib
import json
import math
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from jaxdist import limits
from jaxdist.errors import NoRoom, Refused
from jaxdist.storage import paths, retries
from jaxdist.type_aliases import Log
from jaxdist.utils import linux

LOCK = "lock"
RENEW_SECONDS, STALE_SECONDS, SETTLE_SECONDS = 7.0, 30.0, 1.0

# For each lock of this process: when it was last renewed, and when it was last renewed late.
_RENEWALS: dict[str, tuple[float, float]] = {}


@contextlib.contextmanager
def held(
    folder: Path,
    *,
    log: Log = print,
    now: Callable[[], tuple[str, int]] = lambda: ("", 0),
) -> Iterator[Callable[[], None]]:
    """Holds the lock of a folder during the `with` block.

    Args:
      folder: a folder in object storage, created if missing.
      log: called with a message for the user before a wait.
      now: `now()` returns the phase and the step, stored in the lock for `jaxdist status`.

    Yields:
      `assert_lock_held()`: raises an OSError if another process has taken the lock over.

    Raises:
      Refused: another process holds the lock, or the store is not writable.
    """
    file, token = folder / LOCK, secrets.token_hex(8)
    mine = {"who": f"process {os.getpid()} on {socket.gethostname()}", "token": token}
    mine |= {"pid": os.getpid(), "machine": _machine()}

    def text(beat: int) -> str:
        phase, step = now()
        return json.dumps({**mine, "beat": beat, "phase": phase, "step": step, "time": time.time()})

    def assert_lock_held() -> None:
        if (lock := _read(file)).get("token") != token:
            holder = lock.get("who", "another process, which removed its lock")
            raise NoRoom(
                f"{folder} was taken over by {holder}: this run stops, and commits nothing"
            )

    def renew() -> None:
        retries.SECONDS.set(0.0)  # the next renewal is the next attempt
        beat = 0
        while not over.wait(RENEW_SECONDS):
            beat += 1
            # The store may answer at the next renewal, and every commit calls `assert_lock_held` anyway.
            with contextlib.suppress(OSError):
                if _read(file).get("token") != token:
                    return
                paths.write(file, text(beat))
                _RENEWALS[token] = time.monotonic(), _late_at(*_RENEWALS[token])

    try:
        paths.make(folder)
        paths.check_store(folder)
        # Read first: not every store can create an object exclusively.
        while _read(file) or not paths.create(file, text(0)):
            if _stale(file, log):
                paths.write(file, text(0))
                time.sleep(SETTLE_SECONDS)  # another process may take it over at the same time
                if (lock := _read(file)).get("token") != token:
                    raise _in_use(folder, lock)
                break
            if lock := _read(file):
                raise _in_use(folder, lock)
    except OSError as error:
        raise Refused(f"--workdir {folder}: {error.strerror or error}; choose another") from None
    over, _RENEWALS[token] = threading.Event(), (time.monotonic(), -math.inf)
    thread = threading.Thread(target=renew, name="lease", daemon=True)
    thread.start()
    try:
        yield assert_lock_held
    finally:
        over.set()
        thread.join()
        del _RENEWALS[token]
        with contextlib.suppress(OSError):
            if _read(file).get("token") == token:
                paths.unlink(file)


def punctual_seconds() -> float:
    """For how long this process has renewed its locks on time, which shows that the store has worked."""
    late = max((_late_at(*times) for times in [*_RENEWALS.values()]), default=-math.inf)
    return time.monotonic() - late


def _late_at(renewed: float, late: float) -> float:
    now = time.monotonic()
    return now if now - renewed >= 2 * RENEW_SECONDS else late


def read_lease(folder: Path) -> dict[str, Any]:
    """Reads the owner, phase, step and time in a folder's lock; empty if the folder is not locked."""
    return _read(folder / LOCK)


def _in_use(folder: Path, lock: dict[str, Any]) -> Refused:
    holder = lock.get("who", "another process")
    return Refused(
        f"--workdir {folder} is being written to by {holder}: wait for it, or choose another"
    )


def _stale(file: Path, log: Log) -> bool:
    """Whether the owner of a lock is gone; watches the lock for up to `STALE_SECONDS`."""
    before = _read(file)
    if before.get("machine") == _machine() and not _runs(before.get("pid")):
        return True
    log(f"waiting up to {STALE_SECONDS:.0f} s to see whether {before.get('who', '?')} is alive")
    end = time.monotonic() + STALE_SECONDS
    while time.monotonic() < end:
        time.sleep(min(RENEW_SECONDS, STALE_SECONDS) / 5)
        if _read(file) != before:
            return False
    return True


def _read(file: Path) -> dict[str, Any]:
    """The content of a lock; empty if there is none, or if it is not a JSON object."""
    try:
        lock = limits.parsed_json(paths.read(file)[:10_000], file)
    except (FileNotFoundError, ValueError):
        return {}
    return lock if isinstance(lock, dict) else {}


def _machine() -> str:
    """Identifies the pid namespace of this boot; random if unknown, so that it never matches."""
    return linux.identify_namespaces("pid") or secrets.token_hex(8)


def _runs(pid: Any) -> bool:
    try:
        os.kill(int(pid), 0)
    except ProcessLookupError:
        return False
    except (OSError, TypeError, ValueError):
        return True
    return True
