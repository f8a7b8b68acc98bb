"""Reports, evaluates and saves a run; the training loop decides when."""

import contextlib
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from jaxdist.algorithms.base import State
from jaxdist.features.partition import with_frozen
from jaxdist.processes import coordinator, host_memory
from jaxdist.run import model_programs
from jaxdist.run.batch_loading import stream_extra
from jaxdist.run.jobs.position import ALONE, Position
from jaxdist.run.loop.evaluate import drop_non_finite
from jaxdist.run.loop.history import EVALUATION, evaluation_line, saving, stops_early
from jaxdist.run.loop.memory import is_large
from jaxdist.run.loop.preparing import Say, Start
from jaxdist.run.loop.recorder import recording
from jaxdist.run.loop.worker_metrics import (
    RESERVED_NAMES,
    Metrics,
    check_finite,
    fetch_global,
    finite_check,
    lines,
)
from jaxdist.run.saved_state import CHECKPOINTS
from jaxdist.run.schedules import at_steps
from jaxdist.run.writers import Run

# A step, its metrics, and the bytes that a worker sent.
Line = tuple[int, dict[str, float], int | None]
Lines = Callable[[Mapping[int, Metrics], int], Iterator[Line]]


class TrackedRun(NamedTuple):
    """What the host does for a run, or for several that are trained in one program.

    Attributes:
      reach: `reach(step)` reports that a step has started; its metrics come later.
      report: `report(calls, step)` records the metrics of calls, by their first step, and clears them.
      evaluate: `evaluate(state, step, names)` runs evaluations.
      save_due: `save_due(step)` -> whether to save after a step.
      save: `save(state, step)` writes a checkpoint if the parameters are finite. The metrics up to this step
        have been reported; they are on disk first. `save(state, step, position)` of one of several jobs.
      is_over: whether the run has reached its last step, or `Experiment.stop` has ended it.
      add: `add(step, numbers)` adds numbers to the line of a step that is not reported yet.
      restart_rates: `restart_rates()`: the steps a second do not include those before the next one.
    """

    reach: Callable[[int], None]
    report: Callable[[dict[int, Metrics], int], None]
    evaluate: Callable[[State, int, Sequence[str]], None]
    save_due: Callable[[int], bool]
    save: Callable[..., None]
    is_over: Callable[[], bool]
    add: Callable[[int, Mapping[str, float]], None] = lambda step, numbers: None
    restart_rates: Callable[[], None] = lambda: None


@contextlib.contextmanager
def tracked(
    start: Start,
    *,
    check: Callable[[], None],
    say: Say,
    moved: Callable[[], None] = lambda: None,
    recorded: Callable[[], None] = lambda: None,
    progress: bool = True,
) -> Iterator[TrackedRun]:
    """Opens the metrics and the checkpoints of a run.

    Args:
      start: of the run.
      check: raises an error if the lock of the run's folder was lost.
      say: called with each line for the user.
      moved: called whenever a save gets on.
      recorded: called after each report and save.
      progress: whether to show progress on stderr.
    """
    if is_large(start.trainer, start.state):
        host_memory.release()  # that of the initial parameters
    folder, trainer = start.folder, start.trainer
    experiment, over = start.config.experiment, start.ended
    run = Run(folder, start.begin, experiment.steps, start.config.keywords, check)
    as_line = partial(drop_non_finite, say=say, undefined=set())
    # `evaluated` and `added` wait for the metrics of their step, `newest` for a checkpoint.
    evaluated: dict[int, Mapping[str, float]] = {}
    added: dict[int, Mapping[str, float]] = {}
    newest: dict[int, Mapping[str, float]] = {}
    finite_at, step_lines = finite_check(trainer), _whole_lines(start, evaluated, added)
    # A step that the optimizer skips may have no finite loss. Every line has one: that of the step before.
    loss: list[float] = []
    with (
        recording(
            run, sums=start.sums, writers=experiment.writers, meter=start.meter, progress=progress
        ) as recorder,
        saving(experiment, folder / CHECKPOINTS, check=check, moved=moved) as saver,
    ):

        def reach(step: int) -> None:
            nonlocal over
            over = step == experiment.steps
            recorder.reach(step)

        def report(calls: dict[int, Metrics], step: int) -> None:
            for number, line, sent in step_lines(calls, step):
                line = as_line(number, line)
                loss[:] = [line["loss"]] if "loss" in line else loss
                if loss:
                    recorder.write(number, {**line, "loss": loss[0]}, sent)
            calls.clear()
            recorded()

        def evaluate(state: State, step: int, names: Sequence[str]) -> None:
            nonlocal over
            newest.clear()
            newest[step] = evaluated[step] = as_line(step, start.evaluations.measure(state, names))
            start.history.append(evaluation_line(step, newest[step]))
            over = over or stops_early(experiment, start.history)

        def save(state: State, step: int, position: Position = ALONE) -> None:
            finite = fetch_global(finite_at(state), trainer)
            check_finite(step, finite, start.params, of="parameters")
            recorder.sync()
            extra = {**recorder.sums().as_extra(), EVALUATION: newest.get(step, {})}
            extra |= position.as_extra() | stream_extra(experiment.task.stream, step)
            saver.save(step, with_frozen(state, {}), extra)
            if coordinator.is_first():
                model_programs.write_programs(folder, experiment.task, trainer, state)
            recorded()

        yield TrackedRun(
            reach,
            report,
            evaluate,
            save_due=lambda step: over or step % experiment.save_every == 0,
            save=save,
            is_over=lambda: over,
            add=added.__setitem__,
            restart_rates=recorder.restart_rates,
        )


def _whole_lines(
    start: Start, evaluated: dict[int, Mapping[str, float]], added: dict[int, Mapping[str, float]]
) -> Lines:
    """`_step_lines` with the evaluations and outer steps that wait for them, which it takes out."""
    step_lines, joint = _step_lines(start), start.config.experiment.joint
    # The method does not know when such a job writes, nor how much.
    by_outer_steps = joint is not None and not (joint.is_lockstep and joint.compressor is None)

    def whole_lines(calls: Mapping[int, Metrics], last: int) -> Iterator[Line]:
        # A job that has skipped to the step of others has no other metrics of that step.
        skipped = [(step, {}, 0) for step in evaluated if step < min(calls, default=last + 1)]
        for step, line, sent in itertools.chain(skipped, step_lines(calls, last)):
            line = {**line, **added.pop(step, {}), **evaluated.pop(step, {})}
            yield step, line, int(line.get("outer_bytes_written", 0)) if by_outer_steps else sent

    return whole_lines


def _step_lines(start: Start) -> Lines:
    """Makes `lines(calls, last)`, which yields for each step its metrics and the bytes that a worker sent.

    `calls` are the metrics returned by each call, by its first step; `last` is the last step.
    """
    experiment, room = start.config.experiment, start.cadence.report_every
    evaluations = (f"{name}/" for name in experiment.task.evaluations)
    taken = {*RESERVED_NAMES, *experiment.schedules, *evaluations}

    def step_lines(calls: Mapping[int, Metrics], last: int) -> Iterator[Line]:
        if not calls:
            return
        first = min(calls)
        rates = at_steps(experiment.schedules, range(first, last + 1), room=room)
        sent = start.sent(range(first - 1, last))
        for step, line in lines(calls, start.trainer, start.params, room=room, taken=taken):
            yield step, {**line, **rates[step]}, sent[step - first]

    return step_lines
