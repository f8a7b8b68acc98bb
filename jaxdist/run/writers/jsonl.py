"""Writes metrics.jsonl, one line per step; the run ends with an error if this fails."""

import contextlib
import json
import math
import os
import time
from collections.abc import Iterator

from jaxdist.errors import NoRoom
from jaxdist.run.writers.base import Run, Writer
from jaxdist.storage import appended_files, paths
from jaxdist.storage.metric_records import METRICS
from jaxdist.type_aliases import MetricsRecord

# How long lines are collected before they are written: each write first checks the lock of the folder.
WAIT_SECONDS = 0.2


def jsonl(run: Run) -> contextlib.AbstractContextManager[Writer]:
    """Appends lines; in object storage they are uploaded at each `sync`."""
    return _append_in_store(run) if paths.is_remote(run.folder) else _append_on_disk(run)


@contextlib.contextmanager
def _append_in_store(run: Run) -> Iterator[Writer]:
    appender = appended_files.Appender(run.folder / METRICS)
    waiting: list[str] = []

    def sync() -> None:
        run.check()
        with paths.explain_os_errors(run.folder, METRICS):
            appender.append("".join(waiting).encode())
        waiting.clear()

    is_writable = True
    try:
        yield Writer(lambda step, line: waiting.append(as_text(step, line)), sync)
    except OSError:
        is_writable = False
        raise
    finally:
        if is_writable and appender.has_parts:
            with contextlib.suppress(OSError):  # Nothing is lost if the parts stay.
                run.check()
                appender.merge()


@contextlib.contextmanager
def _append_on_disk(run: Run) -> Iterator[Writer]:
    file = run.folder / METRICS
    waiting: list[str] = []
    wrote = -math.inf
    # Unbuffered, so that an error is raised by the write that caused it, and not again on close.
    with file.open("ab", buffering=0) as lines:

        def append(step: int, line: MetricsRecord) -> None:
            waiting.append(as_text(step, line))
            if time.monotonic() - wrote >= WAIT_SECONDS:
                write()

        def write() -> None:
            nonlocal wrote
            data = "".join(waiting).encode()
            waiting.clear()
            run.check()
            with paths.explain_os_errors(run.folder, f"{file.name} ({len(data)} bytes)"):
                while data:
                    data = data[lines.write(data) :]
            wrote = time.monotonic()

        def sync() -> None:
            write()
            with paths.explain_os_errors(run.folder, file.name):
                os.fsync(lines.fileno())
            if not file.exists():
                raise NoRoom(f"{run.folder} is gone: it was removed during the run")

        try:
            yield Writer(append, sync)
        finally:
            if waiting:
                write()


def as_text(step: int, line: MetricsRecord) -> str:
    """Formats a line of the file.

    >>> as_text(3, {"loss": 0.5})
    '{"step": 3, "loss": 0.5}\\n'
    """
    return json.dumps({"step": step, **line}) + "\n"
