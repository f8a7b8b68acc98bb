"""Atomic file writes: the data goes to a temporary file, which is then renamed."""

import contextlib
import errno
import os
import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

# The error numbers of file systems without hard links.
NO_LINKS = (errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS, errno.EMLINK)
# No file of a user ends like this. The name is fixed, so that the next write replaces what a kill has left.
UNFINISHED = ".jaxdist.tmp"


@contextlib.contextmanager
def replacing(file: Path, *, durable: bool = True, suffix: str = UNFINISHED) -> Iterator[BinaryIO]:
    """Writes a file atomically: it appears under its name when the `with` block ends without an error.

    Args:
      file: the path; its folder must exist.
      durable: whether to fsync the data, so that it survives a crash of the host.
      suffix: appended to the name of the temporary file; concurrent writers need different suffixes.

    Raises:
      OSError: the file could not be written; the old file is unchanged, the temporary file removed.

    Example:
      >>> import tempfile
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     with replacing(Path(folder, "a.txt")) as handle:
      ...         _ = handle.write(b"all of it")
      ...     [path.name for path in Path(folder).iterdir()]
      ['a.txt']
    """
    unfinished = file.with_name(file.name + suffix)
    try:
        with unfinished.open("wb") as handle:
            yield handle
            if durable:
                handle.flush()
                os.fsync(handle.fileno())
        unfinished.replace(file)
    except BaseException:
        with contextlib.suppress(OSError):
            unfinished.unlink()
        raise


def create(file: Path, data: bytes) -> bool:
    """Creates a file with its content; returns False if it exists.

    If several processes try, even on different hosts that mount the folder, exactly one gets True. Partial
    content is never visible, except on file systems without hard links.

    Example:
      >>> import tempfile
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     create(Path(folder, "a"), b"1"), create(Path(folder, "a"), b"2"), os.listdir(folder)
      (True, False, ['a'])
    """
    unfinished = file.with_name(f"{file.name}.{secrets.token_hex(8)}.tmp")
    try:
        with unfinished.open("xb") as handle:
            handle.write(data)
            handle.flush()
            os.fsync(handle.fileno())
        try:
            os.link(unfinished, file)
        except FileExistsError:
            # A network file system may repeat a request whose answer was lost.
            return unfinished.stat().st_nlink > 1
        except OSError as error:
            if error.errno not in NO_LINKS:
                raise
            return _create_in_place(file, data)
        return True
    finally:
        with contextlib.suppress(OSError):
            unfinished.unlink()


def _create_in_place(file: Path, data: bytes) -> bool:
    try:
        with file.open("xb") as handle:
            handle.write(data)
    except FileExistsError:
        return False
    return True


def sync_folder(folder: Path) -> None:
    """Flushes a folder's entries to disk: an fsync of a file does not cover its name."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
