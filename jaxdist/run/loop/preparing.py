"""Prepares a run before its loop: checks shapes, creates shardings, restores the state."""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jaxdist.adapter.split_model import entries_of
from jaxdist.adapter.structure import Role
from jaxdist.checkpoint import checkpoint, step_folders
from jaxdist.execution import state_sharding
from jaxdist.execution.traced_params import exist
from jaxdist.execution.trainer import Trainer
from jaxdist.features.partition import trained_shapes, with_frozen
from jaxdist.processes import barriers, coordinator
from jaxdist.run import changed_runs, handshake, how_read, saved_state, warm_start
from jaxdist.run.batch_loading import redundant_reads, resumed_batch
from jaxdist.run.config_file import Config, record_fields
from jaxdist.run.evaluation_checks import directions
from jaxdist.run.experiment import trainer_of
from jaxdist.run.jobs import joint_record, outer_steps
from jaxdist.run.jobs.position import ALONE, Position
from jaxdist.run.loop import memory
from jaxdist.run.loop.calls import Cadence, cadence
from jaxdist.run.loop.evaluate import Evaluator, check_first_data, evaluator_of
from jaxdist.run.loop.first_state import (
    FirstState,
    Resume,
    Say,
    restored_state,
)
from jaxdist.run.loop.history import History, recorded_evaluations, stops_early
from jaxdist.run.loop.profiling import check_folder
from jaxdist.run.loop.throughput import Meter, meter_of
from jaxdist.run.model_programs import renew_programs, write_programs
from jaxdist.run.record import more_steps, run_folder
from jaxdist.run.sent_bytes import Sent, sent_bytes
from jaxdist.run.task_checks import Checked, check_next_step, check_start
from jaxdist.run.warm_start import NOTHING, InitFrom
from jaxdist.storage import paths
from jaxdist.storage.metric_lines import Sums
from jaxdist.storage.truncated_metrics import truncate_metrics
from jaxdist.supervise.watchdog import Watch


class Start(NamedTuple):
    """Everything that the training loop starts from.

    Attributes:
      config: of the run.
      folder: of the run.
      trainer: of the run.
      params: the shapes of the trained parameters.
      evaluations: of the run.
      meter: measures throughput.
      state: the state at step `begin`.
      begin: the step that the run starts or resumes from.
      cadence: steps per call and per report.
      sent: the bytes that one worker sends at each of some steps.
      sums: the totals so far.
      history: the evaluations so far; empty if the run has no `stop`.
      ended: whether the run is already complete.
      position: between the outer steps with other jobs.
    """

    config: Config
    folder: Path
    trainer: Trainer
    params: Any
    evaluations: Evaluator
    meter: Meter
    state: Any
    begin: int
    cadence: Cadence
    sent: Sent
    sums: Sums
    history: History
    ended: bool
    position: Position = ALONE


class Compiled(NamedTuple):
    """What a run of a sweep shares with other runs.

    Attributes:
      trainer: of the run.
      evaluations: of the run.
      init: `init(params)` -> the initial state, without the checks of `trainer.init`.
    """

    trainer: Trainer
    evaluations: Evaluator
    init: Callable[[Any], Any]


def prepare(
    config: Config,
    folder: Path,
    *,
    check: Callable[[], None],
    resume: Resume,
    say: Say,
    watch: Watch,
    compiled: Compiled | None = None,
    init_from: InitFrom = NOTHING,
) -> Start:
    """Checks the experiment and restores its state, and only then writes to the folder.

    Args:
      config: of the run.
      folder: the run's folder, locked by this process.
      check: raises an error if the lock was lost.
      resume: see `train`.
      say: called with each line for the user.
      watch: is notified of each phase.
      compiled: the trainer and the evaluations; None: those of the experiment.
      init_from: see `train`.

    Raises:
      Refused: see `train`. Nothing was written, and no step was compiled.
    """
    # Shapes.
    watch.enter("init", 0)
    experiment, task = config.experiment, config.experiment.task
    record = run_folder.check(folder, **record_fields(config), say=say)
    check_folder(folder, experiment.profile)

    # Shardings. The trainer distributes the workers over the devices of all processes.
    trainer = compiled.trainer if compiled else trainer_of(experiment)
    state, origin = None, ""
    if source := warm_start.source_of(folder, init_from.folder, resume=resume):
        # First, because parameters of other shapes would fail in the task, with a traceback.
        state, origin = warm_start.inherited(
            config, trainer, source, named=init_from.config, say=say, moved=watch.moved
        )
    checked = check_start(task, trainer, seed=experiment.seed)
    params, shapes, batch = checked.params, checked.trained, checked.batch
    has_begun = bool(record and step_folders.steps(folder / saved_state.CHECKPOINTS))
    verdict = changed_runs.checked_everywhere(config, folder, record, checked, has_begun=has_begun)
    check_first_data(task.evaluations)
    joint_record.check(experiment, shapes, folder, is_new=not record)
    evaluations = compiled.evaluations if compiled else evaluator_of(experiment, trainer)
    meter = meter_of(trainer, params, batch, task.tokens_per_example, experiment.peak_flops)

    # Arrays: the initial state, that of the newest checkpoint, or that of another run.
    watch.enter("restore", 0)
    if state is not None:
        first = FirstState(state, int(state.step), Sums(began=int(state.step)), origin="other run")
    else:
        make = compiled.init if compiled else None
        first = restored_state(
            folder, trainer, checked.initial, make, resume=resume, say=say, moved=watch.moved
        )
    state, begin = first.state, first.begin
    barriers.check_same_step(begin)
    history = recorded_evaluations(experiment, folder, begin)
    over = begin >= experiment.steps or stops_early(experiment, history)
    if not over:
        watch.enter("data", begin)  # may take long: some sources are read from their start
        next_batch = (
            resumed_batch(task.stream, trainer, begin, first.extra) if begin else checked.loaded
        )
        watch.enter("compile", begin)  # traces the loss, which may take long too
        check_next_step(next_batch, trainer, state)
    # Traces the gradient, which can fail where the loss by itself does not.
    pace = Cadence(1, 1) if over else cadence(experiment, trainer, params, batch)
    changing = () if over else with_frozen(state, {})
    run_folder.check_disk_space(folder, changing, kept=experiment.keep.newest)
    sent = sent_bytes(trainer, params)
    so_far = sent, _sums(first, trainer, sent), history, over, first.position
    named = trained_shapes(params, state)
    start = Start(config, folder, trainer, named, evaluations, meter, state, begin, pace, *so_far)

    # The folder. It is written from here on, so all checks that may refuse the run must come before.
    begins, position = first.origin != "checkpoint", first.position
    joint_record.write(experiment, shapes, trainer, state, folder, begins=begins, position=position)
    is_new = first.origin == "other run"
    renewed = changed_runs.fields(verdict, config, record, begin=begin, is_over=over)
    _write_folder(start, source, record, renewed, is_new, check=check, say=say, moved=watch.moved)
    if not paths.is_remote(folder):
        watch.follow(folder)
    _tell_changes(start, verdict, record, say)
    _say_first_lines(start, checked, record, origin, is_swept=bool(compiled), say=say)
    return start


def _tell_changes(
    start: Start, verdict: changed_runs.Verdict, record: dict[str, Any], say: Say
) -> None:
    """Announces a change, and renews the model of a complete run, which has no save that would write it."""
    if start.ended and coordinator.is_first():
        is_edited = changed_runs.may_predict_otherwise(verdict, start.config, record)
        write = write_programs if is_edited else renew_programs
        if write(start.folder, start.config.experiment.task, start.trainer, start.state):
            say(f"the program that predicts was written again, with JAX {jax.__version__}")
    if line := changed_runs.announcement(verdict, begin=start.begin, is_over=start.ended):
        say(line)


def _say_first_lines(
    start: Start, checked: Checked, record: dict[str, Any], origin: str, *, is_swept: bool, say: Say
) -> None:
    """Says what a run is about to do; a sweep says once for all its runs what they have in common."""
    config, experiment = start.config, start.config.experiment
    flags = config.keywords if config.path else ()
    common, on = [], ""
    if not is_swept:
        common = [*how_read.lines(experiment.task, flags), _extended(start, record)]
        common.append("" if start.ended else parameter_counts(checked.params))
        on = f" on {state_sharding.devices_of(start.trainer.mesh)}"
    for line in filter(None, (origin, *common, *_notes(start, checked.initial))):
        say(line)
    where = f"{experiment.workers} workers{on}, in {start.folder}"
    say(f"{_kind(start.begin, start.ended)}: step {start.begin} of {experiment.steps}, {where}")


def with_other_jobs(
    start: Start, **given: Any
) -> AbstractContextManager[outer_steps.OuterSteps | None]:
    """The outer steps of a run that has not ended; see `outer_steps.taking`."""
    if start.ended:
        return nullcontext()
    experiment, given["examples"] = start.config.experiment, start.meter.examples
    return outer_steps.taking(experiment, start.trainer, start.folder, start.position, **given)


def _sums(first: FirstState, trainer: Trainer, sent: Sent) -> Sums:
    """The totals so far; earlier releases recorded 0 bytes for a method that does not declare them."""
    if trainer.algorithm.bytes_per_step is not None:
        return first.sums
    (size,) = sent([first.begin])
    return first.sums._replace(bytes_sent=size and size * (first.begin - first.sums.began))


def _extended(start: Start, record: dict[str, Any]) -> str:
    """A line for the user if the run has more steps than its record; else empty."""
    config = start.config
    if not start.begin or not (earlier := more_steps.earlier(record, config.keywords)):
        return ""
    return f"the run is {more_steps.note(earlier, config.experiment.steps, config.source)}"


def _notes(start: Start, initial: Any) -> Iterator[str]:
    """Lines for the user about what a run needs, and about work of which a share would be enough."""
    yield redundant_reads(start.config.experiment.task.stream, start.trainer)
    if not start.ended:
        kept = start.config.experiment.keep.newest + 1
        yield memory.announcement(start.trainer, start.state, kept=kept)
    if any(x.dtype == jnp.bfloat16 for x in jax.tree.leaves(start.params)):
        yield (
            "warning: the trained weights are bfloat16, which rounds away every update below about 0.3 % of "
            "a weight; keep them in float32, and write jd.Execution(compute_dtype=jnp.bfloat16)"
        )
    if why := getattr(start.config.experiment.task.stream, "not_resumable", ""):
        yield f"this run cannot be resumed if it is stopped: {why}"
    task = start.config.experiment.task
    if task.untrained.personal and (
        names := [name for name, x in task.evaluations.items() if not x.per_worker]
    ):
        yield (
            f"{', '.join(names)}: evaluated with the mean of the workers' personal parameters; for each "
            "worker's model on its examples write per_worker=True"
        )
    if start.sent([start.begin]) == [None]:
        yield (
            "the bytes that a worker sends are not recorded, because the algorithm sends them in a branch "
            "or a loop; write Algorithm(..., bytes_per_step=lambda params, step: ...)"
        )
    if state_sharding.model_axes(start.trainer.mesh) and exist(initial):
        yield (
            "every process makes all initial parameters, because the task's init(key) does not draw them "
            "with JAX; write it as for jax.jit, and each device makes only its own part"
        )


def parameter_counts(params: Any) -> str:
    """How many numbers of a split model are trained, frozen and state; a tied array counts once.

    >>> import numpy as np
    >>> from jaxdist.adapter.roles import Untrained
    >>> from jaxdist.adapter.split_model import split
    >>> model = {"base": np.ones((30, 40)), "lora": np.ones(70), "mean": np.ones(40)}
    >>> parameter_counts(split(model, Untrained(mutable=("mean",), frozen=("base",))))
    'parameters: 70 trained, 1,200 frozen, 40 of model state'
    """
    counts: Counter[Role] = Counter()
    for entry, x in entries_of(params):
        counts[entry.role] += x.size
    personal = counts[Role.PERSONAL]
    trained = f"{counts[Role.TRAINED] + personal:,} trained"
    trained += f" ({personal:,} of them personal)" if personal else ""
    return f"parameters: {trained}, {counts[Role.FROZEN]:,} frozen, {counts[Role.MUTABLE]:,} of model state"


def _write_folder(
    start: Start,
    source: Path | None,
    record: dict[str, Any],
    renewed: dict[str, Any],
    new_state: bool,
    *,
    check: Callable[[], None],
    say: Say,
    moved: Callable[[], None],
) -> None:
    """Writes the record of a run, and a checkpoint of a state from elsewhere; removes what is newer."""
    config, folder, begin = start.config, start.folder, start.begin
    experiment, saves = config.experiment, folder / saved_state.CHECKPOINTS
    # Without a config the keywords have it already, and another one was refused.
    compared = config.path is not None and coordinator.is_first()
    data = handshake.data_fingerprint(experiment.task.stream) if compared else ""
    if record.get("data", data) != data:
        say(
            "the first batch differs from the one that this run began with: the model may have seen test "
            "data"
        )
    run_folder.write_record(
        folder,
        config=str(config.path or ""),
        keywords=config.keywords,
        source=config.source,
        modules=config.modules,
        data=data,
        init_from=source,
        better=directions(experiment.task.evaluations),
        arguments=config.arguments,
        steps=experiment.steps,
        before=record,
        renewed=renewed,
    )
    saved_state.write_frozen(folder, start.state, check=check, moved=moved)
    if new_state:
        extra, method = start.sums.as_extra(), experiment.algorithm.name
        changing = with_frozen(start.state, {})
        ready = checkpoint.ready(changing, extra=extra, method=method)
        checkpoint.write(saves, begin, ready, check=check, moved=moved)
    for line in step_folders.set_aside(saves, after=begin):
        say(line)
    if coordinator.is_first():
        skips = experiment.joint is not None  # steps that only the other jobs have taken
        truncate_metrics(folder, begin, start.sums.began, say=say, skips=skips)


def _kind(begin: int, over: bool) -> str:
    """Describes the start of a run at step `begin`; `over` means that it is already complete.

    >>> _kind(0, False), _kind(40, False), _kind(100, True)
    ('fresh run', 'resuming', 'already complete')
    """
    return "already complete" if over else "resuming" if begin else "fresh run"
