"""Makes several requests to an object store at a time, and copies files between a local folder and a URL."""

import contextlib
import contextvars
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, BinaryIO, cast

from jaxdist.errors import NoRoom, Refused
from jaxdist.storage import atomic, path_parsing, paths, scratch, time_limits
from jaxdist.storage.file_versions import FileVersion, check_unchanged

# One connection seldom fills a link. Each may hold 100 MB of a file in memory.
FILES_AT_ONCE = 4
# The parts of a file that are sent at once, of 50 MB each, by URL scheme.
PARTS_AT_ONCE = {scheme: {"max_concurrency": 2} for scheme in path_parsing.OPTIONS}
# Once this event is set, `for_each` gives up in the threads that have it in their context.
ABANDON = contextvars.ContextVar[threading.Event | None]("abandon", default=None)
POLL_SECONDS = 0.2


class Abandoned(Exception):
    """A transfer was broken off by `ABANDON`. Its requests that are under way may still be carried out."""


def upload(
    source: Path,
    destination: Path,
    names: Iterable[str],
    *,
    heartbeat: Callable[[], None] = lambda: None,
) -> None:
    """Copies files of a local folder to a folder in object storage.

    Args:
      source: the local folder.
      destination: a folder in object storage, created if missing.
      names: relative paths with slashes.
      heartbeat: called from several threads, after every file, and after every part of a file if the store
        reports progress.
    """
    progress = _make_progress_callback(heartbeat)

    def copy(name: str) -> None:
        target = destination.joinpath(*name.split("/"))
        paths.make(target.parent)
        _upload_file(target, source / name, progress)
        heartbeat()

    for_each(copy, names)


@contextlib.contextmanager
def replacing(file: Path) -> Iterator[BinaryIO]:
    """Writes a large file atomically, on a disk or, through a temporary file, in object storage."""
    remote = cast(Any, file)
    if not paths.is_remote(file) or remote.protocol in ("file", "local"):
        local_file = Path(remote.path) if paths.is_remote(file) else file
        with atomic.replacing(local_file) as handle:
            yield handle
        return
    with scratch.create_folder() as folder:
        with (folder / file.name).open("wb") as handle:
            yield handle
        upload(folder, file.parent, [file.name])


def download(
    source: Path,
    destination: Path,
    names: Iterable[str],
    *,
    heartbeat: Callable[[], None] = lambda: None,
) -> None:
    """Copies files from a folder in object storage into a local one, which is created; see `upload`."""
    progress = _make_progress_callback(heartbeat)

    def copy(name: str) -> None:
        target = destination / name
        target.parent.mkdir(parents=True, exist_ok=True)
        _download_file(source.joinpath(*name.split("/")), target, progress)
        heartbeat()

    for_each(copy, names)


def download_listed(file: Path, copy: Path, *, version: FileVersion) -> None:
    """Copies one file from object storage, and checks that it still has the version that a listing gave.

    Raises:
      Refused: the file has changed or is gone, or may not be read.
    """
    with explain_read_errors(file):
        _download_file(file, copy, _make_progress_callback(lambda: None))
        check_unchanged(file, version, is_complete=copy.stat().st_size == version.size_bytes)


@contextlib.contextmanager
def explain_read_errors(file: Path) -> Iterator[None]:
    """Explains why an object that a listing has shown cannot be read."""
    try:
        yield
    except FileNotFoundError:
        raise Refused(f"{file} was removed after the run began: restore it") from None
    except PermissionError:
        raise Refused(f"{file} cannot be read: allow s3:GetObject or storage.objects.get") from None
    except OSError as error:
        raise NoRoom(
            f"{file} was not downloaded: {error}; check that the object storage responds and that the disk "
            "has room, and run the same command again"
        ) from error


def call_concurrently(*functions: Callable[[], Any]) -> list[Any]:
    """Calls functions concurrently, so that their requests overlap, and returns their results.

    >>> call_concurrently(lambda: 1, lambda: "b")
    [1, 'b']
    """
    results: list[Any] = [None] * len(functions)

    def store_result(index: int) -> None:
        results[index] = functions[index]()

    for_each(store_result, range(len(functions)))
    return results


def for_each[Item](
    function: Callable[[Item], object], items: Iterable[Item], *, at_once: int = FILES_AT_ONCE
) -> None:
    """Calls a function on all items, several at a time.

    After an error or an interrupt no more are started.

    Raises:
      Abandoned: the event of `ABANDON` is set.
    """
    items = [*items]
    remaining_items = iter(items)  # All threads take their items from it.
    outcomes = SimpleQueue[BaseException | None]()
    thread_count = min(at_once, len(items))

    def work() -> None:
        try:
            for item in remaining_items:
                _raise_if_abandoned()
                function(item)
        except BaseException as error:
            outcomes.put(error)
        else:
            outcomes.put(None)

    try:
        for _ in range(thread_count):
            # The threads run in the caller's context, which sets how long to wait for a busy store. They are
            # daemons, so that an ending process does not wait for them.
            run = contextvars.copy_context().run
            threading.Thread(target=run, args=(work,), name="transfer", daemon=True).start()
        for _ in range(thread_count):
            error = _wait_for_outcome(outcomes)
            if error is not None:
                raise error
    finally:
        deque(remaining_items, maxlen=0)  # This leaves no items for the threads that still run.


def _wait_for_outcome(outcomes: SimpleQueue[BaseException | None]) -> BaseException | None:
    """Waits for the next entry of a queue.

    It polls, because Python notices a signal that came just before a wait only when the wait ends.
    """
    while True:
        with contextlib.suppress(Empty):
            return outcomes.get(timeout=POLL_SECONDS)
        _raise_if_abandoned()


def _raise_if_abandoned() -> None:
    event = ABANDON.get()
    if event is not None and event.is_set():
        raise Abandoned


@paths.retry_requests
def _upload_file(copy: Path, file: Path, progress: object) -> None:
    remote = cast(Any, copy)
    time_limit = time_limits.options_for_upload(remote.fs, file.stat().st_size)
    parts = PARTS_AT_ONCE.get(remote.protocol, {})
    remote.fs.put_file(str(file), remote.path, callback=progress, **parts, **time_limit)


@paths.retry_requests
def _download_file(file: Path, copy: Path, progress: object) -> None:
    remote = cast(Any, file)
    remote.fs.get_file(
        remote.path, str(copy), callback=progress, **PARTS_AT_ONCE.get(remote.protocol, {})
    )


def _make_progress_callback(heartbeat: Callable[[], None]) -> object:
    # This is not imported in the threads, because a process that ends during such an import can hang.
    from fsspec.callbacks import Callback

    return Callback(hooks={"heartbeat": lambda size, value, **more: heartbeat()})
