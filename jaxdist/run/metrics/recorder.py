"""Makes a metrics record for every step of a run, and passes it to all writers."""

import contextlib
import sys
import time
from collections.abc import Iterator, Sequence

from jaxdist.errors import Refused
from jaxdist.processes import coordinator
from jaxdist.processes.lifecycle import tracebacks
from jaxdist.run.metrics.throughput import NO_METER, Meter
from jaxdist.run.writers.base import Open, Run, Writer
from jaxdist.run.writers.jsonl import jsonl
from jaxdist.run.writers.progress_bar import ProgressLines, shown
from jaxdist.storage import held_record, manifest
from jaxdist.storage.metric_records import NOTHING, SENT, Sums, is_evaluated
from jaxdist.type_aliases import MetricsRecord
from jaxdist.utils import terminal


class Recorder:
    """Writes the metrics records of a run; `recording` makes it."""

    def __init__(
        self,
        run: Run,
        sums: Sums,
        meter: Meter,
        writers: Sequence[Writer],
        bar: ProgressLines | None,
    ) -> None:
        self._sums, self._meter, self._writers, self._bar = sums, meter, writers, bar
        self._began, self._sent = time.monotonic() - sums.seconds, sums.bytes_sent
        self.seconds = sums.seconds  # of the newest record
        self._reached, self._evaluated, self._saved = run.begin, set[str](), False
        # Whether the first evaluation or checkpoint, which compiles, has happened since the last report.
        self._compiled = False
        self._folder = run.folder
        self._held_step: int | None = None
        self._held_line: MetricsRecord | None = None
        self._held_totals: MetricsRecord = {}

    def sums(self) -> Sums:
        """The totals of all records so far."""
        return Sums(self._sums.began, self._sent, round(time.monotonic() - self._began, 3))

    def write(self, step: int, line: MetricsRecord, sent: int | None) -> None:
        """Writes a record, with the bytes that each worker sent.

        If `sent` is None, the total is unknown from then on.
        """
        self._sent = None if self._sent is None or sent is None else self._sent + sent
        self._note_compilation(line)
        rates = {}
        if step == self._reached:
            rates, self._compiled = self._meter.measure(step, self._compiled), False
        total = {} if self._sent is None else {SENT: self._sent}
        self.seconds = self.sums().seconds
        totals = {**total, **rates, "seconds": self.seconds}
        if step != self._held_step:
            self._pass_on(step, {**line, **totals})
            return
        self._held_line = line
        self._held_totals = totals
        if self._writers:
            held_record.store_held_record(self._folder, step, {**line, **totals})

    def hold(self, step: int) -> None:
        """Lets the coming record of a step wait for `release`, so that a writer gets each step once."""
        self._held_step = step

    def release(self, evaluation: MetricsRecord) -> None:
        """Writes the record that has waited, together with its evaluation."""
        step = self._held_step
        line = self._held_line
        self._held_step = None
        self._held_line = None
        if step is None or line is None:
            return

        self._note_compilation({**line, **evaluation})
        self.seconds = self.sums().seconds
        self._pass_on(step, {**line, **evaluation, **self._held_totals, "seconds": self.seconds})
        self.sync()
        if self._writers:
            held_record.remove_held_record(self._folder)

    def _note_compilation(self, line: MetricsRecord) -> None:
        if is_evaluated(line) and not self._evaluated.issuperset(line):
            self._evaluated.update(line)
            self._compiled = True

    def _pass_on(self, step: int, line: MetricsRecord) -> None:
        for writer in self._writers:
            writer.write(step, line)
        if self._bar:
            self._bar.write(step, line)

    def reach(self, step: int) -> None:
        """Notes that a step has been dispatched. Its record comes later."""
        self._reached = step
        self._meter.reach(step)
        if self._bar:
            self._bar.reach(step)

    def restart_rates(self) -> None:
        """Starts a new measurement of the throughput, which leaves out the steps before."""
        self._meter.restart()
        if self._bar:
            self._bar.restart_rate()

    def sync(self) -> None:
        """Returns when all records are on disk."""
        for writer in self._writers:
            writer.sync()
        if not self._saved:  # the first checkpoint takes much longer than others
            self._saved = self._compiled = True
            if self._bar:
                self._bar.restart_rate()


@contextlib.contextmanager
def recording(
    run: Run,
    *,
    sums: Sums = NOTHING,
    writers: Sequence[Open] = (),
    meter: Meter = NO_METER,
    progress: bool = True,
) -> Iterator[Recorder]:
    """Writes records to metrics.jsonl, shows progress on stderr, and calls the other writers.

    Only the first process writes, but all processes keep the totals. The last record of each report also has
    the throughput.

    Args:
      run: what the writers are told about the run.
      sums: the totals stored in the checkpoint that the run resumes from.
      writers: in addition to metrics.jsonl and the progress bar.
      meter: measures throughput.
      progress: whether to show progress on stderr.
    """
    if not coordinator.is_first():
        yield Recorder(run, sums, meter, (), None)
        return
    with contextlib.ExitStack() as opened:
        lines = opened.enter_context(jsonl(run))
        bar = opened.enter_context(shown(run)) if progress else None
        others = [opened.enter_context(disabled_on_error(open_, run)) for open_ in writers]
        yield Recorder(run, sums, meter, [lines, *others], bar)


@contextlib.contextmanager
def disabled_on_error(open_: Open, run: Run) -> Iterator[Writer]:
    """Disables a writer after its first exception, so that a failing service does not end the run.

    The error is reported once, and its traceback is saved in the run's folder. metrics.jsonl still has all
    records, and the next start of the run tries the writer again. `Refused` is raised as usual.
    """
    closing = contextlib.ExitStack()
    writers: list[Writer] = []
    name = f"{open_.__module__.rpartition('.')[2]}.{open_.__qualname__.partition('.')[0]}"

    def disable(when: str, error: Exception) -> None:
        line = f"jaxdist: writer {name} failed {when} and is disabled: {manifest.summarize_error(error)}"
        terminal.print_line(tracebacks.redact_secrets(line), sys.stderr)
        tracebacks.save_traceback(run.folder, tracebacks.format_redacted(error), process=0)
        if writers:
            writers.clear()
            with contextlib.suppress(Exception):
                closing.__exit__(type(error), error, error.__traceback__)

    @contextlib.contextmanager
    def catching(when: str) -> Iterator[None]:
        try:
            yield
        except Refused:
            raise
        except Exception as error:
            disable(when, error)

    def write(step: int, line: MetricsRecord) -> None:
        # The context manager `catching` is avoided here, because it would cost as much as some writers at
        # every step.
        try:
            for writer in writers:
                writer.write(step, line)
        except Refused:
            raise
        except Exception as error:
            disable(f"at step {step}", error)

    def sync() -> None:
        with catching("at a save"):
            for writer in writers:
                writer.sync()

    with catching("when it was opened"):
        writers.append(closing.enter_context(open_(run)))
    try:
        yield Writer(write, sync)
    except BaseException as error:
        if writers:
            with contextlib.suppress(Exception):
                closing.__exit__(type(error), error, error.__traceback__)
        raise
    if writers:
        with catching("when it was closed"):
            closing.close()
