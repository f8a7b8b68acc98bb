"""Writes events for TensorBoard to `events/` in a run's folder, with the package tensorboardX."""

import contextlib
import functools
import importlib.util
import math
import socket
import time
from collections.abc import Iterator
from typing import Any

from jaxdist.run.writers.base import Open, Run, Writer, check_installed
from jaxdist.storage import paths
from jaxdist.storage.metric_records import is_evaluated
from jaxdist.type_aliases import MetricsRecord

FLUSH_SECONDS = 10.0
# TensorBoard shows a sample of 1,000 points of each curve by default, and writing an event takes as long as
# everything else that is recorded of a step.
EVENTS = 4000


def tensorboard() -> Open:
    """Writes metrics as TensorBoard events, unless the run's folder is in object storage.

    Runs of more than 4,000 steps write the records of about 4,000 steps, and those of all evaluations.
    metrics.jsonl has every record.

    This is the default of `Experiment.writers` if tensorboardX is installed.

    Raises:
      Refused: tensorboardX is not installed.
    """
    check_installed("tensorboardX", extra="tensorboard")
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
        # The first record opens the file, so that a start does not wait half a second for the import of
        # tensorboardX.
        writer = functools.cache(lambda: opened.enter_context(_events(run)))
        yield Writer(lambda step, line: writer().write(step, line), lambda: writer().sync())


@contextlib.contextmanager
def _events(run: Run) -> Iterator[Writer]:
    # Uses the RecordWriter of tensorboardX, not its SummaryWriter, which writes in a thread: a full disk ends
    # that thread, and then its full queue blocks the training loop forever.
    from tensorboardX.proto import event_pb2, summary_pb2
    from tensorboardX.record_writer import RecordWriter

    event: Any = vars(event_pb2)["Event"]  # protobuf classes, created at import
    log: Any = vars(event_pb2)["SessionLog"]
    summary: Any = vars(summary_pb2)["Summary"]
    value: Any = summary.Value
    flushed = time.time()
    (run.folder / "events").mkdir(exist_ok=True)
    name = f"events.out.tfevents.{flushed:.0f}.{socket.gethostname()}.{run.begin}"
    with contextlib.closing(RecordWriter(str(run.folder / "events" / name))) as records:

        def put(**fields: Any) -> None:
            records.write(event(wall_time=time.time(), **fields).SerializeToString())

        every = math.ceil(run.steps / EVENTS)

        def write(step: int, line: MetricsRecord) -> None:
            nonlocal flushed
            if step % every and not is_evaluated(line):
                return
            values = [value(tag=name, simple_value=number) for name, number in line.items()]
            put(step=step, summary=summary(value=values))
            if time.time() - flushed > FLUSH_SECONDS:
                flushed = time.time()
                records.flush()

        put(file_version="brain.Event:2")
        # With this event TensorBoard discards the later steps of earlier starts, which are repeated.
        put(step=run.begin + 1, session_log=log(status=log.START))
        yield Writer(write, records.flush)
