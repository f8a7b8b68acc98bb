"""Writes events for TensorBoard to `events/` in a run's folder."""

import contextlib
import functools
import importlib.util
import math
import socket
import time
from collections.abc import Iterator

from jaxdist.run.writers import event_records
from jaxdist.run.writers.base import Open, Run, Writer
from jaxdist.storage import paths
from jaxdist.storage.metric_records import is_evaluated
from jaxdist.type_aliases import MetricsRecord

FLUSH_SECONDS = 10.0
# TensorBoard shows a sample of 1,000 points of each curve by default.
EVENTS = 4000


def tensorboard() -> Open:
    """Writes metrics as TensorBoard events, unless the run's folder is in object storage.

    Runs of more than 4,000 steps write the records of about 4,000 steps, and those of all evaluations.
    metrics.jsonl has every record.

    This is the default of `Experiment.writers` if tensorboardX is installed. It does not need that package.
    """
    return _written


@contextlib.contextmanager
def where_installed(run: Run) -> Iterator[Writer]:
    """Like `tensorboard()`, but writes nothing if tensorboardX is not installed."""
    if importlib.util.find_spec("tensorboardX") is None:
        yield Writer(lambda step, line: None)
        return
    with _written(run) as writer:
        yield writer


@contextlib.contextmanager
def _written(run: Run) -> Iterator[Writer]:
    if paths.is_remote(run.folder):
        yield Writer(lambda step, line: None)
        return
    with contextlib.ExitStack() as opened:
        # The first record opens the file, so that a full disk only switches this writer off.
        writer = functools.cache(lambda: opened.enter_context(_events(run)))
        yield Writer(lambda step, line: writer().write(step, line), lambda: writer().sync())


@contextlib.contextmanager
def _events(run: Run) -> Iterator[Writer]:
    flushed = time.time()
    every = math.ceil(run.steps / EVENTS)
    (run.folder / "events").mkdir(exist_ok=True)
    name = f"events.out.tfevents.{flushed:.0f}.{socket.gethostname()}.{run.begin}"
    with (run.folder / "events" / name).open("wb") as file:

        def write(step: int, line: MetricsRecord) -> None:
            nonlocal flushed
            if step % every and not is_evaluated(line):
                return
            file.write(event_records.encode_scalars(step, line))
            if time.time() - flushed > FLUSH_SECONDS:
                flushed = time.time()
                file.flush()

        file.write(event_records.encode_header())
        file.write(event_records.encode_start(run.begin + 1))
        yield Writer(write, file.flush)
