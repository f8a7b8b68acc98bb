"""File operations that differ between a local disk and a folder in object storage.

A folder is a `pathlib.Path`, or a `UPath` of universal_pathlib, which has the same interface over the file
systems of fsspec: `gs://`, `s3://`, `file://`, `memory://`. Object stores have no rename and no fsync, but
each object is written atomically. So a checkpoint is uploaded file by file, with its manifest last.
"""

import base64
import contextlib
import errno
import glob
import operator
import os
import secrets
import shutil
import stat
from collections.abc import Callable, Collection, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Concatenate, cast

from jaxdist.errors import NoRoom, Refused
from jaxdist.storage import atomic, path_parsing, retries, time_limits
from jaxdist.utils import compat

UNSUPPORTED_PATH_PARTS = {
    "\\": "a backslash, which the writer of checkpoints takes for a slash",
    ".__lock/": "a name that ends in .__lock, which the writer of checkpoints reserves",
    "gs:/": "a name that ends in gs:, which the writer of checkpoints takes for a bucket",
}
PRECONDITION_FAILED = 412  # An HTTP status.
S3_KEYS_PER_REQUEST = 1000
# What the listings of object stores call the values that change with a file.


def folder(text: str | os.PathLike[str]) -> Path:
    """Converts a path or a URL to a `Path`.

    Raises:
      Refused: the URL scheme is unknown, its package is not installed, or the path is invalid (a name that
        is too long, a zero byte, `~` without a home folder).

    >>> folder("runs/a")
    PosixPath('runs/a')
    """
    if not isinstance(text, str | Path):
        return cast(Path, text)
    if isinstance(text, Path) or "://" not in text:
        return path_parsing.parse_local_path(str(text))
    return path_parsing.parse_url(text)


def check_store(folder: Path) -> None:
    """Rejects an object store in which a run could begin, and would fail or be unsafe later.

    Raises:
      Refused: objects cannot be deleted there, or the bucket is a zonal one of Google Cloud.
    """
    fs = get_file_system(folder)
    # Only the extended file system of gcsfs can write to zonal buckets. It has looked the type up already.
    is_extended = type(fs).__module__ == "gcsfs.extended_gcsfs"
    is_zonal = compat.is_zonal() if is_extended else None
    if is_zonal and is_zonal(fs, _strip_scheme(folder).split("/")[0]):
        raise Refused(
            f"{folder} is in a zonal bucket (Rapid), which writes no object atomically or exclusively, as "
            "locks and checkpoints need it; choose a regional bucket"
        )

    try:
        unlink(folder / "may_delete", missing_ok=True)  # Permissions are checked before existence.
    except PermissionError:
        raise Refused(
            f"{folder}: you may not delete objects there, as a run does with old checkpoints and its lock; "
            "allow s3:DeleteObject or storage.objects.delete"
        ) from None


def check_for_checkpoints(folder: Path) -> None:
    """Rejects a local folder whose path TensorStore or Orbax would misinterpret.

    >>> check_for_checkpoints(Path("runs\\\\first"))
    Traceback (most recent call last):
    jaxdist.Refused: ... has a backslash, which the writer of checkpoints takes for a slash: ...
    """
    if is_remote(folder):  # Its checkpoints are written to a temporary folder first.
        return

    path = folder.resolve() if ".." in folder.parts else folder.absolute()
    for part, problem in UNSUPPORTED_PATH_PARTS.items():
        if part in f"{path}/":
            raise Refused(f"{path} has {problem}: choose a folder without it, such as runs/first")


def is_remote(path: Path) -> bool:
    """Whether a path is a URL."""
    return not isinstance(path, Path)


def get_file_system(path: Path) -> Any:
    """The fsspec file system of a path; None for a local path."""
    return None if isinstance(path, Path) else cast(Any, path).fs


def _strip_scheme(url: Path) -> str:
    """The path of a URL as its file system takes it, such as `bucket/run`."""
    return cast(Any, url).path


def _may_fail(path: Path) -> bool:
    """Whether a path is in an object store, whose errors may be transient, unlike a disk's."""
    return is_remote(path) and not _is_local_disk(get_file_system(path))


def retry_requests[**Rest, Result](
    function: Callable[Concatenate[Path, Rest], Result],
) -> Callable[Concatenate[Path, Rest], Result]:
    """Decorates a function whose first argument is a path; see `retries.add_retries`."""
    return retries.add_retries(_may_fail, function)


@retry_requests
def make(folder: Path) -> None:
    """Creates a folder with its parents; does nothing in an object store.

    Object stores have no folders: there `mkdir` does nothing, or creates the bucket of a misspelled URL.
    """
    fs = get_file_system(folder)
    if fs is None or _is_local_disk(fs) or "memory" in _get_schemes(fs):
        folder.mkdir(parents=True, exist_ok=True)


def close_to_others(folder: Path, *, own_names: Collection[str] = ()) -> None:
    """Leaves access to a new folder on a disk to its owner and its group.

    A folder is new if it has only entries with `own_names`. One like /tmp keeps its permissions.
    """
    fs = get_file_system(folder)
    if fs is not None and not _is_local_disk(fs):
        return
    local = folder if fs is None else Path(_strip_scheme(folder))
    # The folder may belong to another user, and some mounts have fixed permissions.
    with contextlib.suppress(OSError):
        mode = stat.S_IMODE(local.stat().st_mode)
        is_new = all(entry.name in own_names for entry in local.iterdir())
        if is_new and not mode & stat.S_ISVTX:
            local.chmod(mode & ~stat.S_IRWXO)


def children(folder: Path) -> list[Path]:
    """The entries of a folder; empty if it does not exist."""
    return [*entries(folder)]


@retry_requests
def entries(folder: Path) -> dict[Path, Callable[[], bool]]:
    """Maps each entry of a folder to a function that tells, without a request, whether it is a folder."""
    fs = get_file_system(folder)
    try:
        if fs is None:
            return {path: path.is_dir for path in folder.iterdir()}
        listing = fs.ls(_strip_scheme(folder), detail=True)
    except FileNotFoundError, NotADirectoryError:
        return {}

    root = _strip_scheme(folder).strip("/")
    kinds = {details["name"].strip("/"): details["type"] for details in listing}
    # Listing a file returns the file itself, and some stores include a folder in its own listing.
    return {
        folder / name.rpartition("/")[2]: partial(operator.eq, kind, "directory")
        for name, kind in kinds.items()
        if name != root
    }


def files_below(folder: Path) -> list[Path]:
    """All files in a folder and in those below it, sorted."""
    return [folder.joinpath(*name.split("/")) for name in sizes_below(folder)]


@retry_requests
def sizes_below(folder: Path) -> dict[str, int]:
    """The size of each file below a folder, recursively, sorted by its relative path with slashes.

    For a URL, `Path.rglob` and `Path.unlink` take `[`, `]`, `*` and `?` anywhere in it for a pattern.
    """
    if is_remote(folder):
        root = _strip_scheme(folder).rstrip("/")
        listing = get_file_system(folder).find(root, detail=True)
        sizes = {
            name.removeprefix(root).strip("/"): details["size"] for name, details in listing.items()
        }
    else:
        files = [file for file in folder.rglob("*") if file.is_file()]
        sizes = {file.relative_to(folder).as_posix(): file.stat().st_size for file in files}
    return {name: sizes[name] for name in sorted(sizes) if name}


@retry_requests
def exists(path: Path) -> bool:
    """Whether there is a file or a folder. In an object store an empty folder does not exist."""
    if is_remote(path):
        return bool(_read_remote_type(path))
    return path.exists()


@retry_requests
def is_folder(path: Path) -> bool:
    """Whether there is a folder; see `exists`."""
    if is_remote(path):
        return _read_remote_type(path) == "directory"
    return path.is_dir()


def _read_remote_type(path: Path) -> str:
    """Returns "file", "directory", or an empty text if there is neither.

    `Path.is_dir` returns False if the store fails; a run would then not find its checkpoints.
    """
    try:
        return get_file_system(path).info(_strip_scheme(path))["type"]
    except FileNotFoundError, NotADirectoryError:
        return ""


@retry_requests
def size(file: Path) -> int:
    """The bytes of a file."""
    return file.stat().st_size


@retry_requests
def unlink(file: Path, *, missing_ok: bool = False) -> None:
    """Removes a file.

    Raises:
      FileNotFoundError: it does not exist, and `missing_ok` is False.
    """
    if not is_remote(file):
        file.unlink(missing_ok=missing_ok)
    elif missing_ok or exists(file):  # S3 deletes what is not there without an error.
        with contextlib.suppress(FileNotFoundError):
            get_file_system(file).rm_file(_strip_scheme(file))
    else:
        raise FileNotFoundError(str(file))


@retry_requests
def read(file: Path, *, start: int = 0, end: int | None = None) -> bytes:
    """Reads a file, or the bytes between two offsets.

    For an object, `Path.read_bytes` makes two requests: the size, then the data of that version. It fails if
    the object is written in between. This function makes one request.

    Raises:
      FileNotFoundError: the file does not exist.
    """
    fs = get_file_system(file)
    if fs is not None:
        return fs.cat_file(_strip_scheme(file), start=start or None, end=end)
    with file.open("rb") as handle:
        handle.seek(start)
        return handle.read(-1 if end is None else end - start)


@retry_requests
def write(file: Path, data: str | bytes) -> None:
    """Writes a file atomically.

    Raises:
      OSError: the file could not be written; the old content is unchanged.
    """
    if isinstance(data, str):
        data = data.encode()
    if is_remote(file):
        _write_to_url(file, data)
        return
    with atomic.replacing(file) as handle:
        handle.write(data)


def _write_to_url(file: Path, data: bytes) -> None:
    fs = get_file_system(file)
    path = _strip_scheme(file)
    if not _is_local_disk(fs):
        # Objects are written atomically.
        fs.pipe_file(path, data, **time_limits.options_for_upload(fs, len(data)))
        return
    # Two processes may write a lock at the same time.
    with atomic.replacing(Path(path), suffix=f".{secrets.token_hex(8)}.tmp") as handle:
        handle.write(data)


def _is_local_disk(fs: Any) -> bool:
    """Whether a URL names a local disk, where files can be renamed and writes are not atomic."""
    return bool({"file", "local"} & _get_schemes(fs))


def _get_schemes(fs: Any) -> set[str]:
    return {fs.protocol} if isinstance(fs.protocol, str) else {*fs.protocol}


@retry_requests
def create(file: Path, data: str | bytes) -> bool:
    """Creates a file; returns False if it exists.

    Atomic for disks, memory, gcsfs and s3fs. With other stores two processes may both get True.
    """
    if isinstance(data, str):
        data = data.encode()
    fs = get_file_system(file)
    if fs is None:
        return atomic.create(file, data)
    path = _strip_scheme(file)
    if _is_local_disk(fs):
        return atomic.create(Path(path), data)

    try:
        fs.pipe_file(path, data, mode="create", **time_limits.options_for_upload(fs, len(data)))
    except FileExistsError:
        return False
    except OSError as error:
        if _get_http_status(error) != PRECONDITION_FAILED:
            raise
        return False
    return True


def is_in_s3(path: Path) -> bool:
    """Whether a path is in a store with the interface of S3."""
    fs = get_file_system(path)
    return fs is not None and "s3" in _get_schemes(fs)


def is_in_gcs(path: Path) -> bool:
    """Whether a path is in Google Cloud Storage."""
    fs = get_file_system(path)
    return fs is not None and "gs" in _get_schemes(fs)


@retry_requests
def read_md5(file: Path) -> str:
    """The MD5 hash that an object store has computed of a file; another text if it tells none.

    The ETag of S3 is that hash, unless the file was uploaded in parts or is encrypted by a key of the user.
    """
    try:
        details = get_file_system(file).info(_strip_scheme(file))
    except FileNotFoundError:
        return ""
    if details.get("md5Hash"):
        return base64.b64decode(details["md5Hash"]).hex()
    return str(details.get("ETag", "")).strip('"')


def _get_http_status(error: BaseException) -> int | None:
    """The HTTP status of the S3 response that caused an error; None if there is none.

    s3fs recognizes a failed exclusive create by a text in the answer, which not every store writes.
    """
    response = getattr(error.__cause__, "response", None)
    if not isinstance(response, dict):
        return None
    metadata = response.get("ResponseMetadata")
    return metadata.get("HTTPStatusCode") if isinstance(metadata, dict) else None


@retry_requests
def remove(folder: Path) -> None:
    """Removes a folder with its content."""
    fs = get_file_system(folder)
    if fs is None:
        shutil.rmtree(folder)
        return

    path = _strip_scheme(folder)
    # In an object store an empty folder does not exist.
    with contextlib.suppress(FileNotFoundError):
        if "s3" in _get_schemes(fs):
            _remove_from_s3(fs, path)
            return
        if _is_local_disk(fs) or glob.escape(path) == path:
            fs.rm(path, recursive=True)
            return
        # `rm` would take the path for a pattern, and remove the folders of others that match it.
        for file in files_below(folder):
            fs.rm_file(_strip_scheme(file))
        if "memory" in _get_schemes(fs):
            for empty in sorted(fs.find(path, withdirs=True), reverse=True):
                fs.rmdir(empty)
            fs.rmdir(path)


def _remove_from_s3(fs: Any, path: str) -> None:
    """Removes each folder after its content. SeaweedFS would otherwise list it for some more seconds."""
    names = sorted({path, *fs.find(path, withdirs=True)}, reverse=True)
    bucket = path.partition("/")[0]
    keys = [name.partition("/")[2] for name in names]
    objects = [{"Key": key} for key in keys if key]
    for start in range(0, len(objects), S3_KEYS_PER_REQUEST):
        request = {"Objects": objects[start : start + S3_KEYS_PER_REQUEST], "Quiet": True}
        fs.call_s3("delete_objects", Bucket=bucket, Delete=request)
    fs.invalidate_cache()


@retry_requests
def move(folder: Path, destination: Path) -> None:
    """Renames a folder; in an object store each file is copied and deleted."""
    fs = get_file_system(folder)
    if fs is None:
        folder.rename(destination)
        return
    for file in files_below(folder):
        target = destination.joinpath(*file.relative_to(folder).parts)
        make(target.parent)
        fs.cp_file(_strip_scheme(file), _strip_scheme(target))
    remove(folder)


def free_bytes(folder: Path) -> int | None:
    """Free disk space in bytes; None if unknown."""
    with contextlib.suppress(OSError):
        if not is_remote(folder):
            return shutil.disk_usage(folder).free
    return None


@contextlib.contextmanager
def explain_os_errors(folder: Path, what: str) -> Iterator[None]:
    """Converts an OSError to `NoRoom`, with what was not written and the free disk space."""
    try:
        yield
    except OSError as error:
        free_space = free_bytes(folder)
        space_note = "" if free_space is None else f"; there are {free_space:,} bytes free"
        raise NoRoom(
            f"{what} was not written in {folder}: {error.strerror or error}{space_note}; "
            f"{suggest_fix(folder)}, and run the same command again"
        ) from error


def check_writable(folder: Path) -> None:
    """Creates a folder, and rejects it if no file can be written there."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise Refused(
            f"{folder}: {error.strerror}; {suggest_room(error, 'choose another folder')}"
        ) from None
    if not os.access(folder, os.W_OK | os.X_OK):
        raise Refused(f"{folder}: {suggest_fix(folder)}")


def suggest_room(error: OSError, otherwise: str) -> str:
    """The fix for an error in a folder. A new folder does not help a full disk, and lacks the saved steps."""
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return "free some space, or move this folder to a larger disk"
    return otherwise


def suggest_fix(folder: Path) -> str:
    """What to do if a folder cannot be written to."""
    if is_remote(folder):
        return "check that the object storage responds and that you may write there"
    try:
        flags = os.statvfs(folder).f_flag
    except OSError:
        return "it or its disk was removed: bring it back, or choose another folder"
    if flags & os.ST_RDONLY:
        return "its disk is read-only: mount it for writing, or copy the folder to another"
    if not os.access(folder, os.W_OK | os.X_OK):
        return (
            "you may not write there: change its permissions, or copy the folder to another place"
        )
    import resource  # Windows lacks it, and `jd.execute` imports this module.

    limit, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
    if limit != resource.RLIM_INFINITY:
        return f"raise the limit of {limit:,} bytes for a file (ulimit -f), or free some disk space"
    return "free some disk space"


def replace(file: Path, data: bytes | str) -> None:
    """Like `write`, with errors that explain their cause.

    Raises:
      NoRoom: the file could not be written; the message has the free disk space. The old one is unchanged.
    """
    with explain_os_errors(file.parent, file.name):
        write(file, data)
