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

# Process ids and host names repeat, above all in containers.
TOKEN = secrets.token_hex(8)
RETRY_SECONDS, ATTEMPTS = 0.01, 500
NO_LOCKS = (errno.ENOLCK, errno.EOPNOTSUPP, errno.ENOSYS)

# A forked child is a different process, and needs its own token.
os.register_at_fork(after_in_child=lambda: globals().update(TOKEN=secrets.token_hex(8)))


@contextlib.contextmanager
def held(
    file: Path,
    *,
    of: Path,
    used: str = "is being written to by",
    keeps: Callable[[], bool] = lambda: False,
    is_shared: bool = False,
) -> Iterator[Callable[[], None]]:
    """Holds a lock file during the `with` block.

    Args:
      file: the lock file; created with its parent folders if missing. Symbolic links are not followed.
      of: the locked folder, for messages.
      used: what another holder does with the folder, for the error message.
      keeps: returns whether to keep the lock file if the block raises `Refused`. If not, the lock file and
        the folders created for it are removed.
      is_shared: whether the file gets the permissions of its folder, so that other users can call `is_free`.
        Otherwise it is private, because whoever can read it can also lock it.

    Yields:
      `assert_lock_held()`: raises `NoRoom` if this process no longer holds the lock.

    Raises:
      Refused: another process holds the lock, the file cannot be created, or the file system has no locks.
    """
    made = [folder for folder in file.parents if not folder.exists()]
    owner_pid = os.getpid()
    mine = f"process {owner_pid} on {socket.gethostname()}\n{TOKEN}\n"
    handle, created = None, False

    def assert_lock_held() -> None:
        text = _text(file)
        if handle is None or text != mine or not _is_same_file(file, handle):
            end = "this run stops, and commits nothing"
            # The text is `mine` if the file was removed after it had been read.
            if text in ("", mine):
                raise NoRoom(
                    f"the lock of {of} is gone: it was removed, or another process took it over; {end}"
                )
            raise NoRoom(f"{of} was taken over by {text.splitlines()[0]}: {end}")

    try:
        try:
            while handle is None:
                file.parent.mkdir(parents=True, exist_ok=True)
                handle, new = _opened(file)
                created = created or new
                _lock(handle, of, used)
                if not _is_same_file(file, handle):  # deleted between open and lock: try again
                    os.close(handle)
                    handle = None
            if is_shared:
                # The file may belong to another user, and some mounts have fixed permissions.
                with contextlib.suppress(OSError):
                    os.fchmod(handle, file.parent.stat().st_mode & 0o666)
            os.ftruncate(handle, 0)
            os.pwrite(handle, mine.encode(), 0)
        except OSError as error:
            raise Refused(f"--workdir {of}: {_why(error)}; choose another") from None
        yield assert_lock_held
    except Refused:
        if created and (handle is None or _is_same_file(file, handle)) and not keeps():
            with contextlib.suppress(OSError):
                file.unlink()
        for folder in made:
            with contextlib.suppress(OSError):  # not empty
                folder.rmdir()
        raise
    finally:
        if handle is not None:
            # A forked process shares the lock: it must neither keep it nor release it.
            if os.getpid() == owner_pid:
                with contextlib.suppress(OSError):
                    fcntl.flock(handle, fcntl.LOCK_UN)
            os.close(handle)


def is_free(file: Path) -> bool:
    """Whether a lock file exists and no process holds it; False if this cannot be determined."""
    try:
        handle = os.open(file, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError:
        return False
    try:
        # This holds the lock for a moment; `_lock` waits and tries again for that reason.
        fcntl.flock(handle, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError:
        return False
    finally:
        os.close(handle)
    return True


def is_held(file: Path) -> bool:
    """Whether a lock file exists, and a process holds it or may hold it."""
    return file.exists() and not is_free(file)


def holder(file: Path) -> str:
    """The `TOKEN` of the process that has locked a file last; empty if there is none."""
    return "".join(_text(file).splitlines()[1:2])


def _opened(file: Path) -> tuple[int, bool]:
    """Opens the lock file; returns its descriptor, and whether it was created."""
    flags = os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC
    try:
        return os.open(file, flags | os.O_CREAT | os.O_EXCL, 0o600), True
    except FileExistsError:
        handle = os.open(file, flags | os.O_CREAT, 0o600)
    if not stat.S_ISREG(os.fstat(handle).st_mode):
        os.close(handle)
        raise FileExistsError(errno.EEXIST, f"{file} is not a file")
    # A crash may leave a part of the text, or zeros. The lock of a copied bucket is JSON.
    start = os.pread(handle, 8, 0).strip(b"\0")
    if not (b"process ".startswith(start) or start == b'{"who": '):
        os.close(handle)
        raise FileExistsError(errno.EEXIST, f"{file} was not written by jaxdist")
    return handle, False


def _lock(handle: int, of: Path, used: str) -> None:
    try:
        for attempt in range(ATTEMPTS):
            with contextlib.suppress(BlockingIOError):
                return fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if attempt >= 5:
                # This fails if there is an owner, and not if there are only callers of `is_free`.
                fcntl.flock(handle, fcntl.LOCK_SH | fcntl.LOCK_NB)
                fcntl.flock(handle, fcntl.LOCK_UN)
            time.sleep(RETRY_SECONDS)
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        owner = os.pread(handle, 200, 0).decode(errors="replace").partition("\n")[0]
        raise Refused(
            f"--workdir {of} {used} {owner or 'another process'}: wait for it, or choose another"
        ) from None


def _why(error: OSError) -> str:
    if error.errno in NO_LOCKS:
        return (
            f"its file system has no locks ({error.strerror}), so a second writer would go unnoticed: "
            "mount it with locks (NFS: without nolock)"
        )
    if error.errno == errno.ELOOP:
        return f"its lock is a symbolic link ({error.filename}), which is not followed: remove it"
    return error.strerror or str(error)


def _text(file: Path) -> str:
    """The text of the lock file that is at this path now; empty if there is none."""
    try:
        handle = os.open(file, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except OSError:
        return ""
    with os.fdopen(handle, "rb") as lock:
        return lock.read(1000).decode(errors="replace")


def _is_same_file(file: Path, handle: int) -> bool:
    try:
        return os.path.samestat(os.lstat(file), os.fstat(handle))
    except OSError:
        return False
