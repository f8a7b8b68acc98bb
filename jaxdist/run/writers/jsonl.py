"""Writes metrics.jsonl, one line per step; the run ends with an error if this fails."""

import contextlib
import json
import math
import os
import time
from collections.abc import Iterator

from jaxdist.errors import NoRoom
from jaxdist.run.writers.base import Run, Writer
from jaxdist.storage import paths
from jaxdist.storage.metric_records import METRICS
from jaxdist.type_aliases import MetricsRecord

# How long lines are collected before they are written: each write first checks the lock of the folder.
WAIT_SECONDS = 0.2


@contextlib.contextmanager
def jsonl(run: Run) -> Iterator[Writer]:
    """Appends lines; in object storage the whole file is written again at each `sync`."""
    file = run.folder / METRICS
    if paths.is_remote(run.folder):
        # Object stores cannot append to a file.
        stored = []
        with contextlib.suppress(FileNotFoundError):
            stored.append(paths.read(file).decode("utf-8"))

        def store_all() -> None:
            run.check()
            with paths.explain_os_errors(run.folder, file.name):
                paths.write(file, "".join(stored))

        yield Writer(lambda step, line: stored.append(as_text(step, line)), store_all)
        return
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
