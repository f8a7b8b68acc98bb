"""A lock file for a local folder: held with `flock`, and checked again before each commit.

The kernel releases the lock when the process ends, however it ends. `flock` alone is not enough: the lock
file may be deleted and created again, and some mounts (`nolock`, `localflock`) keep locks local to a host.
So the owner also writes a token into the file, and checks before each commit that the token is still there.
"""

import contextlib
import errno
import fcntl
import os
import secrets
import socket
import stat
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from jaxdist.errors import NoRoom, Refused
from jaxdist.storage import paths

# Process ids and host names repeat, above all in containers.
TOKEN = secrets.token_hex(8)
RETRY_SECONDS = 0.01
ATTEMPTS = 500
# After so many attempts, a process tests whether the lock has an owner, and gives up if it has.
ATTEMPTS_BEFORE_PROBING = 5
MAX_OWNER_BYTES = 200
MAX_CONTENT_BYTES = 1000
NO_LOCKS = (errno.ENOLCK, errno.EOPNOTSUPP, errno.ENOSYS)

# A forked child is a different process, and needs its own token.
os.register_at_fork(after_in_child=lambda: globals().update(TOKEN=secrets.token_hex(8)))


@contextlib.contextmanager
def hold_lock(
    file: Path,
    *,
    folder: Path,
    activity: str = "is being written to by",
    should_keep: Callable[[], bool] = lambda: False,
    is_shared: bool = False,
) -> Iterator[Callable[[], None]]:
    """Holds a lock file during the `with` block.

    Args:
      file: the lock file; created with its parent folders if missing. Symbolic links are not followed.
      folder: the locked folder, for messages.
      activity: what another holder does with the folder, for the error message.
      should_keep: returns whether to keep the lock file if the block raises `Refused`. If not, the lock file
        and
        the folders created for it are removed.
      is_shared: whether the file gets the permissions of its folder, so that other users can call `is_free`.
        It then lacks the host name. Otherwise it is private, because whoever can read it can also lock it.

    Yields:
      `assert_lock_held()`: raises `NoRoom` if this process no longer holds the lock.

    Raises:
      Refused: another process holds the lock, the file cannot be created, or the file system has no locks.
    """
    new_folders = [parent for parent in file.parents if not parent.exists()]
    lock = _FileLock(file, folder, describe_process(is_shared=is_shared))
    try:
        try:
            lock.acquire(activity, is_shared=is_shared)
        except OSError as error:
            fix = paths.suggest_room(error, "choose another")
            raise Refused(f"--workdir {folder}: {_explain_error(error)}; {fix}") from None
        yield lock.assert_held
    except Refused:
        if lock.is_removable() and not should_keep():
            with contextlib.suppress(OSError):
                file.unlink()
        for new_folder in new_folders:
            with contextlib.suppress(OSError):  # A folder that is not empty stays.
                new_folder.rmdir()
        raise
    finally:
        lock.release()


def describe_process(*, is_shared: bool) -> str:
    """How a lock names this process. One that other organizations can read does not name the host."""
    process = f"process {os.getpid()}"
    return process if is_shared else f"{process} on {socket.gethostname()}"


class _FileLock:
    """The open lock file of a folder, with the name and the token of this process in it."""

    def __init__(self, file: Path, folder: Path, owner: str) -> None:
        self._file = file
        self._folder = folder
        self._owner_pid = os.getpid()
        self._content = f"{owner}\n{TOKEN}\n"
        self._descriptor: int | None = None
        self._owns_new_file = False

    def acquire(self, activity: str, *, is_shared: bool) -> None:
        """Locks the file, and writes the token. `release` must follow, even after an error."""
        while self._descriptor is None:
            self._file.parent.mkdir(parents=True, exist_ok=True)
            self._descriptor, is_new = _open_lock_file(self._file)
            self._owns_new_file |= is_new
            try:
                _lock_exclusively(self._descriptor, self._folder, activity)
            except Refused:
                # Another process has locked the file first. Removing it would stop that process too.
                self._owns_new_file = False
                raise
            if not _is_same_file(self._file, self._descriptor):
                # The file was deleted before it was locked, so this lock excludes nobody.
                os.close(self._descriptor)
                self._descriptor = None

        if is_shared:
            # The file may belong to another user, and some mounts have fixed permissions.
            with contextlib.suppress(OSError):
                os.fchmod(self._descriptor, self._file.parent.stat().st_mode & 0o666)
        os.ftruncate(self._descriptor, 0)
        os.pwrite(self._descriptor, self._content.encode(), 0)

    def assert_held(self) -> None:
        """Raises `NoRoom` if the file was removed or replaced, or has another token."""
        content = _read_content(self._file)
        is_in_place = self._descriptor is not None and _is_same_file(self._file, self._descriptor)
        if is_in_place and content == self._content:
            return

        consequence = "this run stops, and commits nothing"
        # The content is still that of this process if the file was removed after it had been read.
        if content in ("", self._content):
            raise NoRoom(
                f"the lock of {self._folder} is gone: it was removed, or another process took it over; "
                f"{consequence}"
            )
        raise NoRoom(f"{self._folder} was taken over by {content.splitlines()[0]}: {consequence}")

    def is_removable(self) -> bool:
        """Whether this process has created the file, and no other has locked or replaced it."""
        if not self._owns_new_file:
            return False
        return self._descriptor is None or _is_same_file(self._file, self._descriptor)

    def release(self) -> None:
        """Unlocks and closes the file."""
        if self._descriptor is None:
            return
        # A forked process shares the lock: it must neither keep it nor release it.
        if os.getpid() == self._owner_pid:
            with contextlib.suppress(OSError):
                fcntl.flock(self._descriptor, fcntl.LOCK_UN)
        os.close(self._descriptor)


def is_free(file: Path) -> bool:
    """Whether a lock file exists and no process holds it; False if this cannot be determined."""
    try:
        descriptor = os.open(file, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError:
        return False
    try:
        # This holds the lock for a moment; `_lock_exclusively` waits and tries again for that reason.
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError:
        return False
    finally:
        os.close(descriptor)
    return True


def is_held(file: Path) -> bool:
    """Whether a lock file exists, and a process holds it or may hold it."""
    return file.exists() and not is_free(file)


def read_owner_token(file: Path) -> str:
    """The `TOKEN` of the process that has locked a file last; empty if there is none."""
    lines = _read_content(file).splitlines()
    return lines[1] if len(lines) > 1 else ""


def _open_lock_file(file: Path) -> tuple[int, bool]:
    """Opens the lock file; returns its descriptor, and whether it was created."""
    flags = os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC
    try:
        return os.open(file, flags | os.O_CREAT | os.O_EXCL, 0o600), True
    except FileExistsError:
        descriptor = os.open(file, flags | os.O_CREAT, 0o600)
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise FileExistsError(errno.EEXIST, f"{file} is not a file")
    # A crash may leave a part of the text, or zeros. The lock of a copied bucket is JSON.
    start = os.pread(descriptor, 8, 0).strip(b"\0")
    if not (b"process ".startswith(start) or start == b'{"who": '):
        os.close(descriptor)
        raise FileExistsError(errno.EEXIST, f"{file} was not written by jaxdist")
    return descriptor, False


def _lock_exclusively(descriptor: int, folder: Path, activity: str) -> None:
    try:
        for attempt in range(ATTEMPTS):
            with contextlib.suppress(BlockingIOError):
                return fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if attempt >= ATTEMPTS_BEFORE_PROBING:
                # This fails if there is an owner, and not if there are only callers of `is_free`.
                fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
                fcntl.flock(descriptor, fcntl.LOCK_UN)
            time.sleep(RETRY_SECONDS)
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        content = os.pread(descriptor, MAX_OWNER_BYTES, 0).decode(errors="replace")
        owner = content.partition("\n")[0]
        raise Refused(
            f"--workdir {folder} {activity} {owner or 'another process'}: wait for it, or choose another"
        ) from None


def _explain_error(error: OSError) -> str:
    if error.errno in NO_LOCKS:
        return (
            f"its file system has no locks ({error.strerror}), so a second writer would go unnoticed: "
            "mount it with locks (NFS: without nolock)"
        )
    if error.errno == errno.ELOOP:
        return f"its lock is a symbolic link ({error.filename}), which is not followed: remove it"
    return error.strerror or str(error)


def _read_content(file: Path) -> str:
    """The text of the lock file that is at this path now; empty if there is none."""
    try:
        descriptor = os.open(file, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except OSError:
        return ""
    with os.fdopen(descriptor, "rb") as lock:
        return lock.read(MAX_CONTENT_BYTES).decode(errors="replace")


def _is_same_file(file: Path, descriptor: int) -> bool:
    try:
        return os.path.samestat(os.lstat(file), os.fstat(descriptor))
    except OSError:
        return False
