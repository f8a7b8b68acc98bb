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
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Concatenate, ParamSpec, TypeVar, cast

from jaxdist.errors import NoRoom, Refused
from jaxdist.storage import atomic, home, retries, time_limits
from jaxdist.utils import compat, error_texts

Rest = ParamSpec("Rest")
Result = TypeVar("Result")

# The package to install for a URL scheme.
PACKAGES = {
    "gs": "gcsfs",
    "gcs": "gcsfs",
    "s3": "s3fs",
    "s3a": "s3fs",
    "az": "adlfs",
    "abfs": "adlfs",
}
# With a higher concurrency s3fs asks for the size of every file before it reads it; see also
# `transfers.PARTS_AT_ONCE`.
OPTIONS: dict[str, dict[str, Any]] = {scheme: {"max_concurrency": 1} for scheme in ("s3", "s3a")}
MISREAD = {
    "\\": "a backslash, which the writer of checkpoints takes for a slash",
    ".__lock/": "a name that ends in .__lock, which the writer of checkpoints reserves",
    "gs:/": "a name that ends in gs:, which the writer of checkpoints takes for a bucket",
}
PRECONDITION_FAILED = 412  # An HTTP status.
EXTRA = "run pip install 'jaxdist[stores]'"
S3_KEYS_PER_REQUEST = 1000
# What the listings of object stores call the values that change with a file.
VERSION_FIELDS = ("size", "ETag", "etag", "generation", "md5Hash", "mtime", "created")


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
        _check_path(str(text))
        return home.expanded(str(text))
    scheme = text.split("://")[0]
    try:
        from upath import UPath
    except ImportError:
        raise Refused(f"{text}: URLs need the package universal_pathlib; {EXTRA}") from None
    path = None
    try:
        # A cached listing would hide what other processes have just written.
        options = OPTIONS.get(scheme, {}) | time_limits.options_for_store(scheme)
        path = UPath(text, use_listings_cache=False, **options)
        if not retries.is_restarted():
            path.fs.exists(path.path)
    except ImportError as error:
        package = PACKAGES.get(scheme)
        cure = f"run pip install {package}" if package else str(error)
        raise Refused(f"{text}: no package for {scheme}:// is installed; {cure}") from None
    except Exception as error:
        # Unknown scheme, missing bucket, no permission: each package raises its own errors.
        cure = "check that the object storage responds, and that the bucket exists"
        if retries.is_denied(error) or error_texts.search(error_texts.CREDENTIALS, repr(error)):
            cure = (
                "the object storage does not accept your credentials: check the key, its secret and its "
                "permissions"
            )
        cure = "write a path, or gs://, s3://, file://" if path is None else cure
        raise Refused(f"{text}: {' '.join(str(error).split())}; {cure}") from None
    return cast(Path, path)


def check_store(folder: Path) -> None:
    """Rejects an object store in which a run could begin, and would fail or be unsafe later.

    Raises:
      Refused: objects cannot be deleted there, or the bucket is a zonal one of Google Cloud.
    """
    store = is_remote(folder)
    # Only the extended file system of gcsfs can write to zonal buckets. It has looked the type up already.
    extended = type(store).__module__ == "gcsfs.extended_gcsfs"
    is_zonal = compat.is_zonal() if extended else None
    if is_zonal and is_zonal(store, cast(Any, folder).path.split("/")[0]):
        raise Refused(
            f"{folder} is in a zonal bucket (Rapid), which writes no object atomically or exclusively, as "
            "locks and checkpoints need it; choose a regional bucket"
        )
    try:
        unlink(folder / "may_delete", missing_ok=True)  # permissions are checked before existence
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
    if is_remote(folder):  # its checkpoints are written to a temporary folder first
        return
    path = f"{folder.resolve() if '..' in folder.parts else folder.absolute()}/"
    for part, what in MISREAD.items():
        if part in path:
            raise Refused(f"{path[:-1]} has {what}: choose a folder without it, such as runs/first")


def _check_path(text: str) -> None:
    """Rejects a path that is invalid on this system; it need not exist."""
    if not os.path.isabs(text):
        home.check_current()
    try:
        os.path.abspath(text).encode()
    except UnicodeEncodeError:
        # TensorStore, which writes checkpoints, takes no other names.
        cure = "choose a folder whose path is in UTF-8"
        if (encoding := sys.getfilesystemencoding()) != "utf-8":
            cure = f"Python reads names of files as {encoding} here; set PYTHONUTF8=1, or {cure}"
        raise Refused(f"{os.path.abspath(text)!r} is not a valid path: {cure}") from None
    try:
        os.lstat(text)
    except ValueError as error:
        raise Refused(f"{text!r} is not a valid path: {error}; write runs/NAME") from None
    except OSError as error:
        if error.errno == errno.ENAMETOOLONG:
            raise Refused(
                f"{text!r} is not a valid path: {error.strerror}; write runs/NAME"
            ) from None


def is_remote(path: Path) -> Any:
    """The fsspec file system of a path; None for a local path."""
    return None if isinstance(path, Path) else cast(Any, path).fs


def _may_fail(path: Path) -> bool:
    """Whether a path is in an object store, whose errors may be transient, unlike a disk's."""
    return bool(fs := is_remote(path)) and not _renames(fs)


def retried(
    function: Callable[Concatenate[Path, Rest], Result],
) -> Callable[Concatenate[Path, Rest], Result]:
    """Decorates a function whose first argument is a path; see `retries.retried`."""
    return retries.retried(_may_fail, function)


@retried
def make(folder: Path) -> None:
    """Creates a folder with its parents; does nothing in an object store.

    Object stores have no folders: there `mkdir` does nothing, or creates the bucket of a misspelled URL.
    """
    fs = is_remote(folder)
    if fs is None or _renames(fs) or _schemes(fs) & {"memory"}:
        folder.mkdir(parents=True, exist_ok=True)


def children(folder: Path) -> list[Path]:
    """The entries of a folder; empty if it does not exist."""
    return [*entries(folder)]


@retried
def entries(folder: Path) -> dict[Path, Callable[[], bool]]:
    """Maps each entry of a folder to a function that tells, without a request, whether it is a folder."""
    try:
        if not (fs := is_remote(folder)):
            return {path: path.is_dir for path in folder.iterdir()}
        root = cast(Any, folder).path.strip("/")
        listed = {
            x["name"].strip("/"): x["type"] for x in fs.ls(cast(Any, folder).path, detail=True)
        }
    except (FileNotFoundError, NotADirectoryError):
        return {}
    # Listing a file returns the file itself, and some stores include a folder in its own listing.
    return {
        folder / name.rpartition("/")[2]: partial(operator.eq, kind, "directory")
        for name, kind in listed.items()
        if name != root
    }


def get_version(details: dict[str, Any]) -> list[Any]:
    """The values in a listing's entry for a file that change when the file does; the first is its size."""
    return [details.get(field) for field in VERSION_FIELDS]


def files_below(folder: Path) -> list[Path]:
    """All files in a folder and in those below it, sorted."""
    return [folder.joinpath(*name.split("/")) for name in sizes_below(folder)]


@retried
def sizes_below(folder: Path) -> dict[str, int]:
    """The size of each file below a folder, recursively, sorted by its relative path with slashes.

    For a URL, `Path.rglob` and `Path.unlink` take `[`, `]`, `*` and `?` anywhere in it for a pattern.
    """
    if fs := is_remote(folder):
        root = cast(Any, folder).path.rstrip("/")
        entries = fs.find(root, detail=True)
        sizes = {name.removeprefix(root).strip("/"): x["size"] for name, x in entries.items()}
    else:
        files = [file for file in folder.rglob("*") if file.is_file()]
        sizes = {file.relative_to(folder).as_posix(): file.stat().st_size for file in files}
    return {name: sizes[name] for name in sorted(sizes) if name}


@retried
def exists(path: Path) -> bool:
    """Whether there is a file or a folder. In an object store an empty folder does not exist."""
    return bool(_remote_type(path)) if is_remote(path) else path.exists()


@retried
def is_folder(path: Path) -> bool:
    """Whether there is a folder; see `exists`."""
    return _remote_type(path) == "directory" if is_remote(path) else path.is_dir()


def _remote_type(path: Path) -> str:
    """Returns "file", "directory", or an empty text if there is neither.

    `Path.is_dir` returns False if the store fails; a run would then not find its checkpoints.
    """
    try:
        return is_remote(path).info(cast(Any, path).path)["type"]
    except (FileNotFoundError, NotADirectoryError):
        return ""


@retried
def size(file: Path) -> int:
    """The bytes of a file."""
    return file.stat().st_size


@retried
def unlink(file: Path, *, missing_ok: bool = False) -> None:
    """Removes a file.

    Raises:
      FileNotFoundError: it does not exist, and `missing_ok` is False.
    """
    if not (fs := is_remote(file)):
        file.unlink(missing_ok=missing_ok)
    elif missing_ok or exists(file):  # S3 deletes what is not there without an error
        with contextlib.suppress(FileNotFoundError):
            fs.rm_file(cast(Any, file).path)
    else:
        raise FileNotFoundError(str(file))


@retried
def read(file: Path, *, start: int = 0, end: int | None = None) -> bytes:
    """Reads a file, or the bytes between two offsets.

    For an object, `Path.read_bytes` makes two requests: the size, then the data of that version. It fails if
    the object is written in between. This function makes one request.

    Raises:
      FileNotFoundError: the file does not exist.
    """
    if fs := is_remote(file):
        return fs.cat_file(cast(Any, file).path, start=start or None, end=end)
    with file.open("rb") as handle:
        handle.seek(start)
        return handle.read(-1 if end is None else end - start)


@retried
def write(file: Path, data: str | bytes) -> None:
    """Writes a file atomically.

    Raises:
      OSError: the file could not be written; the old content is unchanged.
    """
    data = data.encode() if isinstance(data, str) else data
    if fs := is_remote(file):
        _put(fs, file, data)
        return
    with atomic.replacing(file) as handle:
        handle.write(data)


def _put(fs: Any, file: Path, data: bytes) -> None:
    path = cast(Any, file).path
    if not _renames(fs):
        # Objects are written atomically.
        fs.pipe_file(path, data, **time_limits.options_for_upload(fs, len(data)))
        return
    # Two processes may write a lock at the same time.
    with atomic.replacing(Path(path), suffix=f".{secrets.token_hex(8)}.tmp") as handle:
        handle.write(data)


def _renames(fs: Any) -> bool:
    """Whether a URL names a local disk, where files can be renamed and writes are not atomic."""
    return bool({"file", "local"} & _schemes(fs))


def _schemes(fs: Any) -> set[str]:
    return {fs.protocol} if isinstance(fs.protocol, str) else {*fs.protocol}


@retried
def create(file: Path, data: str | bytes) -> bool:
    """Creates a file; returns False if it exists.

    Atomic for disks, memory, gcsfs and s3fs. With other stores two processes may both get True.
    """
    fs, data = is_remote(file), data.encode() if isinstance(data, str) else data
    if fs is None:
        return atomic.create(file, data)
    path = cast(Any, file).path
    if _renames(fs):
        return atomic.create(Path(path), data)
    try:
        fs.pipe_file(path, data, mode="create", **time_limits.options_for_upload(fs, len(data)))
    except FileExistsError:
        return False
    except OSError as error:
        if _status(error) != PRECONDITION_FAILED:
            raise
        return False
    return True


@retried
def read_md5(file: Path) -> str:
    """The MD5 hash that an object store has computed of a file; another text if it tells none.

    The ETag of S3 is that hash, unless the file was uploaded in parts or is encrypted by a key of the user.
    """
    remote = cast(Any, file)
    try:
        details = remote.fs.info(remote.path)
    except FileNotFoundError:
        return ""
    if details.get("md5Hash"):
        return base64.b64decode(details["md5Hash"]).hex()
    return str(details.get("ETag", "")).strip('"')


def _status(error: BaseException) -> int | None:
    """The HTTP status of the S3 response that caused an error; None if there is none.

    s3fs recognizes a failed exclusive create by a text in the answer, which not every store writes.
    """
    response = getattr(error.__cause__, "response", None)
    about = response.get("ResponseMetadata") if isinstance(response, dict) else None
    return about.get("HTTPStatusCode") if isinstance(about, dict) else None


@retried
def remove(folder: Path) -> None:
    """Removes a folder with its content."""
    if not (fs := is_remote(folder)):
        shutil.rmtree(folder)
        return
    path = cast(Any, folder).path
    # In an object store an empty folder does not exist.
    with contextlib.suppress(FileNotFoundError):
        if "s3" in _schemes(fs):
            _remove_from_s3(fs, path)
            return
        if _renames(fs) or glob.escape(path) == path:
            fs.rm(path, recursive=True)
            return
        # `rm` would take the path for a pattern, and remove the folders of others that match it.
        for file in files_below(folder):
            fs.rm_file(cast(Any, file).path)
        if _schemes(fs) & {"memory"}:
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


@retried
def move(folder: Path, to: Path) -> None:
    """Renames a folder; in an object store each file is copied and deleted."""
    if not (fs := is_remote(folder)):
        folder.rename(to)
        return
    for file in files_below(folder):
        target = to.joinpath(*file.relative_to(folder).parts)
        make(target.parent)
        fs.cp_file(cast(Any, file).path, cast(Any, target).path)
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
        free = free_bytes(folder)
        room = "" if free is None else f"; there are {free:,} bytes free"
        raise NoRoom(
            f"{what} was not written in {folder}: {error.strerror or error}{room}; "
            f"{remedy(folder)}, and run the same command again"
        ) from error


def check_writable(folder: Path) -> None:
    """Creates a folder, and rejects it if no file can be written there."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise Refused(f"{folder}: {error.strerror}; choose another folder") from None
    if not os.access(folder, os.W_OK | os.X_OK):
        raise Refused(f"{folder}: {remedy(folder)}")


def remedy(folder: Path) -> str:
    """What to do if a folder cannot be written to."""
    if is_remote(folder):
        return "check that the object storage responds and that you may write there"
    try:
        flags = os.statvfs(folder).f_flag
    except OSError:
        return "it or its disk was removed: bring it back, or choose another folder"
    if flags & os.ST_RDONLY:
        return "its disk is read-only: mount it for writing, or choose another folder"
    if not os.access(folder, os.W_OK | os.X_OK):
        return "you may not write there: change its permissions, or choose another folder"
    import resource  # Windows lacks it, and `jd.execute` imports this module.

    if (limit := resource.getrlimit(resource.RLIMIT_FSIZE)[0]) != resource.RLIM_INFINITY:
        return f"raise the limit of {limit:,} bytes for a file (ulimit -f), or free some disk space"
    return "free some disk space"


def replace(file: Path, data: bytes | str) -> None:
    """Like `write`, with errors that explain their cause.

    Raises:
      NoRoom: the file could not be written; the message has the free disk space. The old one is unchanged.
    """
    with explain_os_errors(file.parent, file.name):
        write(file, data)
