"""Copies files between a local folder and one behind a URL, several at a time."""

import contextlib
import contextvars
import threading
from collections import deque
from collections.abc import Callable, Iterable
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, cast

from jaxdist.storage import paths

# One connection seldom fills a link. Each may hold 100 MB of a file in memory.
FILES_AT_ONCE = 4
# Of 50 MB each, by the scheme of the store.
PARTS_AT_ONCE = {scheme: {"max_concurrency": 2} for scheme in paths.OPTIONS}


def upload(
    source: Path,
    destination: Path,
    names: Iterable[str],
    *,
    moved: Callable[[], None] = lambda: None,
) -> None:
    """Copies files of a local folder to a folder behind a URL.

    Args:
      source: the local folder.
      destination: behind a URL; created if missing.
      names: relative paths with slashes.
      moved: called from several threads, after every file, and after every part of a file if the store
        reports progress.
    """

    progress = _progress(moved)

    def copy(name: str) -> None:
        target = destination.joinpath(*name.split("/"))
        paths.make(target.parent)
        _upload_file(target, source / name, progress)
        moved()

    _each(copy, names)


def download(
    source: Path,
    destination: Path,
    names: Iterable[str],
    *,
    moved: Callable[[], None] = lambda: None,
) -> None:
    """Copies files from a folder behind a URL into a local one, which is created; see `upload`."""

    progress = _progress(moved)

    def copy(name: str) -> None:
        target = destination / name
        target.parent.mkdir(parents=True, exist_ok=True)
        _download_file(source.joinpath(*name.split("/")), target, progress)
        moved()

    _each(copy, names)


def _each(copy: Callable[[str], None], names: Iterable[str]) -> None:
    """Copies all files; after an error or an interrupt no further one is begun."""
    left, ended = iter([*names]), SimpleQueue[BaseException | None]()

    def work() -> None:
        error = None
        try:
            for name in left:  # all threads take their names from it
                copy(name)
        except BaseException as raised:
            error = raised
        ended.put(error)

    try:
        for _ in range(FILES_AT_ONCE):
            # In the context of the caller, which sets how long to wait for a busy store. A process that ends
            # does not wait for daemons.
            run = contextvars.copy_context().run
            threading.Thread(target=run, args=(work,), name="transfer", daemon=True).start()
        for _ in range(FILES_AT_ONCE):
            if error := _next(ended):
                raise error
    finally:
        deque(left, maxlen=0)


def _next(ended: "SimpleQueue[BaseException | None]") -> BaseException | None:
    """The next entry. Python notices a signal that came just before a wait only when the wait ends."""
    while True:
        with contextlib.suppress(Empty):
            return ended.get(timeout=1)


@paths.repeated
def _upload_file(copy: Path, file: Path, progress: Any) -> None:
    remote = cast(Any, copy)
    remote.fs.put_file(
        str(file), remote.path, callback=progress, **PARTS_AT_ONCE.get(remote.protocol, {})
    )


@paths.repeated
def _download_file(file: Path, copy: Path, progress: Any) -> None:
    remote = cast(Any, file)
    remote.fs.get_file(
        remote.path, str(copy), callback=progress, **PARTS_AT_ONCE.get(remote.protocol, {})
    )


def _progress(moved: Callable[[], None]) -> Any:
    # Not in the threads: a process that ends while one of them imports can hang.
    from fsspec.callbacks import Callback

    return Callback(hooks={"moved": lambda size, value, **more: moved()})
