"""Prepares a run before its loop: checks shapes, creates shardings, restores the state."""

import dataclasses
import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import jax

from jaxdist.algorithms.features.partition import select_trained_arrays, with_frozen
from jaxdist.algorithms.optax_tools.hyperparameters import replace_hyperparameters
from jaxdist.checkpoint import step_folders
from jaxdist.errors import Refused
from jaxdist.execution import frozen
from jaxdist.execution.sent_bytes import Sent, sent_bytes
from jaxdist.execution.sharding.sharded_init import existing_arrays
from jaxdist.execution.trainer import Trainer
from jaxdist.processes import barriers, coordinator
from jaxdist.processes.context import RunContext
from jaxdist.processes.first_process import warn_in_first_process
from jaxdist.run.batch_loading import resumed_batch
from jaxdist.run.checks.evaluation_data import check_evaluation_data
from jaxdist.run.checks.loaded_overlap import LoadedOverlap
from jaxdist.run.checks.task import Checked, check_next_step, check_start
from jaxdist.run.config.config_file import Config, record_fields
from jaxdist.run.evaluation.evaluate import Evaluator, check_first_data, evaluator_of
from jaxdist.run.evaluation.metric_checks import directions
from jaxdist.run.experiment import trainer_of
from jaxdist.run.export.stablehlo_export import renew_programs, write_programs
from jaxdist.run.identity import changed_runs, handshake
from jaxdist.run.identity.batch_digests import BatchDigests
from jaxdist.run.identity.changed_settings import describe_changes
from jaxdist.run.identity.existing_run import read_matching_record, suggest_fixes
from jaxdist.run.identity.fingerprint import HYPERPARAMETERS
from jaxdist.run.loop.call_sizes import Cadence, choose_cadence
from jaxdist.run.loop.history import is_run_finished, read_evaluations, stops_early
from jaxdist.run.loop.hooks import Hook
from jaxdist.run.loop.overwrite import remove_run
from jaxdist.run.loop.prepared_run import PreparedRun
from jaxdist.run.loop.restore_or_init import InitialState, restore_or_init
from jaxdist.run.loop.start_messages import log_start, warn_of_settings
from jaxdist.run.loop.unused_steps import checksum_model, renew_unused_steps
from jaxdist.run.metrics.profiling import check_folder
from jaxdist.run.metrics.throughput import Meter, meter_of
from jaxdist.run.record import run_folder
from jaxdist.run.restore import warm_start
from jaxdist.run.restore.warm_start import NOTHING, InitFrom
from jaxdist.run.state import saved_state
from jaxdist.storage import loaded_models, paths
from jaxdist.storage.metric_records import Sums, metric_names
from jaxdist.storage.truncated_metrics import truncate_metrics
from jaxdist.type_aliases import Resume
from jaxdist.utils import result_warnings


class Compiled(NamedTuple):
    """The compiled programs that the runs of a sweep share.

    Attributes:
      trainer: has the step.
      evaluations: runs the evaluations.
      init: `init(params)` returns the initial state, without the checks of `trainer.init`.
    """

    trainer: Trainer
    evaluations: Evaluator
    init: Callable[[Any], Any]


class EarlierRun(NamedTuple):
    """The run of a site in the training that a new run continues.

    Attributes:
      folder: the folder of that run.
      restore: `restore(checked, fingerprint)` returns the first state of the new run.
    """

    folder: Path
    restore: Callable[[Checked, Mapping[str, Any] | None], InitialState]


def prepare(
    config: Config,
    context: RunContext,
    hooks: Sequence[Hook] = (),
    *,
    resume: Resume,
    compiled: Compiled | None = None,
    init_from: InitFrom = NOTHING,
    after_removal: Callable[[], None] | None = None,
    earlier_run: EarlierRun | None = None,
) -> PreparedRun:
    """Checks the experiment and restores its state, and only then writes to the folder.

    Args:
      config: the experiment to train.
      context: has the run folder, which this process has locked.
      hooks: may reject the run too.
      resume: `"must"` rejects a folder without a checkpoint, `"never"` a folder with one. `"overwrite"`
        removes the run in the folder once all checks have passed.
      compiled: the programs of a sweep; None builds those of the experiment.
      init_from: another run, from whose newest checkpoint a new run starts.
      after_removal: called in the first process when the old run is removed.
      earlier_run: gives the first state of a site that continues another training.

    Raises:
      Refused: the run cannot be trained in this folder. Nothing was written, and no step was compiled.
    """
    folder = context.folder
    watch = context.watch
    experiment = config.experiment
    task = experiment.task

    # Check what can be checked from shapes.
    watch.enter("init", 0)
    record, resume = _read_record(config, context, resume)
    check_folder(folder, experiment.profile)
    trainer = compiled.trainer if compiled else trainer_of(experiment)
    if init_from.folder and experiment.joint and experiment.joint.continue_at:
        raise Refused("--init-from and continue_at both say where to start: leave out --init-from")

    inherited_state = None
    origin = ""
    if earlier_run is not None:
        source = earlier_run.folder
    else:
        source = warm_start.source_of(folder, init_from.folder, resume=resume)
        if source:
            # This comes first, because parameters of other shapes would fail in the task, with a traceback.
            inherited_state, origin = warm_start.inherit_state(
                config, trainer, source, context, named=init_from.config
            )

    has_begun = bool(record and step_folders.steps(folder / saved_state.CHECKPOINTS))
    is_restart = False
    if has_begun and not compiled:
        is_restart = changed_runs.is_unchanged_restart(config, folder, record)
    # Only process 0 has the record.
    is_restart, is_new = coordinator.broadcast_json("restart", [is_restart, not has_begun])
    checked = check_start(
        task, trainer, seed=experiment.seed, needs_values=not is_restart, is_new=is_new
    )
    differences = changed_runs.compare_in_all_processes(
        config,
        folder,
        record,
        checked,
        has_begun=has_begun,
        is_finished=partial(is_run_finished, experiment, folder),
    )

    check_first_data(task.evaluations)
    overlapping = set()
    if is_new:
        is_private = experiment.privacy is not None
        overlapping = check_evaluation_data(task, checked, is_private=is_private)
    loaded_overlap = LoadedOverlap(experiment, checked, overlapping)
    for hook in hooks:
        hook.check(checked.trained, is_new=not record)

    if compiled:
        evaluator = compiled.evaluations
    else:
        evaluator = evaluator_of(experiment, trainer, loaded_overlap.watch_evaluations())
    meter = meter_of(
        trainer, checked.params, checked.batch, task.tokens_per_example, experiment.peak_flops
    )

    # Get the state: that of another run, that of the newest checkpoint, or the initial one.
    watch.enter("restore", 0)
    if earlier_run is not None:
        initial = earlier_run.restore(checked, differences.fingerprint)
        origin = f"continuing from step {initial.step} of {earlier_run.folder}"
    elif inherited_state is not None:
        step = int(inherited_state.step)
        initial = InitialState(inherited_state, step, Sums(began=step), "other run")
    else:
        make = compiled.init if compiled else None
        initial = restore_or_init(context, trainer, checked.initial, make, resume=resume)
    initial = _apply_new_hyperparameters(initial, record, differences)
    config = _mark_other_base_model(config, context, checked, initial)
    run = _assemble_run(config, context, checked, initial, evaluator=evaluator, meter=meter)
    run = run._replace(loaded_overlap=loaded_overlap)

    if differences.error_unless_same_metrics and not _gives_recorded_metrics(run):
        raise Refused(differences.error_unless_same_metrics)

    # Warnings precede all writing, because a filter may turn them into errors.
    warn_of_settings(run)
    _warn_of_changes(run, folder, differences)

    # Write the folder. Every check that may reject the run has to come before this.
    for hook in hooks:
        hook.register(run, checked.trained)
    if resume == "overwrite":
        _remove_old_run(context, after_removal)
    renewed_fields = changed_runs.renew_fields(
        differences, config, record, step=run.first_step, is_finished=run.is_complete
    )
    renewed_fields |= renew_unused_steps(experiment, record)
    _write_folder(run, context, source, record, renewed_fields)
    if coordinator.is_first():
        skips = any(hook.skips_steps for hook in hooks)
        truncate_metrics(folder, run.first_step, run.sums.began, log=context.log, skips=skips)
    if not paths.is_remote(folder):
        watch.follow(folder)

    _log_changes(run, context, differences, record)
    log_start(run, context, checked, origin, is_swept=bool(compiled))
    is_extended = bool(run.first_step) and run_folder.EXTENDED in renewed_fields
    if coordinator.broadcast_json("extended", is_extended):
        return run._replace(model_checksum=checksum_model(trainer, run.state))
    return run


def _warn_of_changes(run: PreparedRun, folder: Path, differences: changed_runs.Differences) -> None:
    """Warns if the experiment is not, or may not be, the one with which the run began."""
    for doubt in differences.doubts:
        warn_in_first_process(doubt)

    if differences.caveat:
        # It concerns only this start, so it is not stored with the warnings of the run.
        with result_warnings.report_to(lambda message: None):
            warn_in_first_process(differences.caveat)

    if run.first_step and differences.describe_result():
        message = (
            f"changed after step {run.first_step}: {differences.describe_result()}. The steps so far were "
            "taken without this change"
        )
        if differences.of_length:
            message += (
                ". If it comes from a schedule that depends on the steps, that jumps here. For the result of "
                f"an uninterrupted run, {suggest_fixes(run.config, folder)}"
            )
        warn_in_first_process(message)


def _remove_old_run(context: RunContext, after_removal: Callable[[], None] | None) -> None:
    with barriers.refusing_together("overwrite"):
        if coordinator.is_first():
            remove_run(context)
            if after_removal is not None:
                after_removal()


def _read_record(
    config: Config, context: RunContext, resume: Resume
) -> tuple[dict[str, Any], Resume]:
    """The record of the run to continue, and `"overwrite"` if the folder has the remains of another."""
    if resume == "overwrite":
        with barriers.refusing_together("check"):
            if coordinator.is_first():
                run_folder.existing_record(context.folder)  # This rejects a folder of other files.
        return {}, resume

    record = read_matching_record(config, context.folder, context.log)
    has_remains = (
        not record and coordinator.is_first() and paths.exists(context.folder / run_folder.RECORD)
    )
    if not coordinator.broadcast_json("remains", has_remains):
        return record, resume
    if resume == "must":
        raise Refused(f"--resume must: {context.folder} has no checkpoint; write --resume auto")
    return {}, "overwrite"


def _apply_new_hyperparameters(
    initial: InitialState, record: dict[str, Any], differences: changed_runs.Differences
) -> InitialState:
    """Gives a restored state the injected hyperparameters that have changed since it was saved."""
    if initial.origin != "checkpoint":
        return initial

    values = {}
    for change in run_folder.recorded_changes(record):
        if change["step"] >= initial.step:  # That start was killed before it saved.
            values |= change.get(HYPERPARAMETERS, {})
    values = coordinator.broadcast_json("hyperparameters", values | differences.hyperparameters)
    return initial._replace(state=replace_hyperparameters(initial.state, values))


def _mark_other_base_model(
    config: Config, context: RunContext, checked: Checked, initial: InitialState
) -> Config:
    """Marks a run whose stored frozen weights are not those of the base model that its task names."""
    task = config.experiment.task
    if initial.origin == "init" or "base_model" not in task.metadata:
        return config
    _, base_arrays = existing_arrays(checked.initial, task.untrained)
    if not frozen.has_other_frozen(base_arrays, initial.state):
        return config

    warn_in_first_process(
        f"the frozen weights come from the {initial.origin}, and differ from those of "
        f"{task.metadata['base_model']}; the run can export a whole model, but no adapter"
    )
    task = task._replace(metadata={**task.metadata, "has_other_base": True})
    return config._replace(experiment=dataclasses.replace(config.experiment, task=task))


def _assemble_run(
    config: Config,
    context: RunContext,
    checked: Checked,
    initial: InitialState,
    *,
    evaluator: Evaluator,
    meter: Meter,
) -> PreparedRun:
    """Runs the checks that need the state, and chooses how many steps go into a call."""
    experiment = config.experiment
    trainer = checked.trainer
    state = initial.state
    step = initial.step
    extra = initial.extra or {}
    barriers.check_same_step(step)

    # Without a checkpoint, any metrics in the folder are those of a run that is being replaced.
    history = []
    if initial.origin == "checkpoint":
        history = read_evaluations(experiment, context.folder, step)

    stopped_early = extra.get(saved_state.STOPPED_EARLY)
    if step >= experiment.steps:
        is_complete = True
    elif stopped_early is not None:
        is_complete = stopped_early >= experiment.steps
    else:
        is_complete = stops_early(experiment, history)

    call_cadence = Cadence(steps_per_call=1, report_every=1)

    if not is_complete:
        context.watch.enter("data", step)  # Some sources are read again from their start.
        stream = experiment.task.stream
        batch = resumed_batch(stream, trainer, step, initial.extra) if step else checked.loaded
        context.watch.enter("compile", step)
        check_next_step(batch, trainer, state)
        # This traces the gradient, which can fail where the loss by itself does not.
        call_cadence = choose_cadence(experiment, trainer, checked.params, checked.batch)

    to_save = () if is_complete else with_frozen(state, {})
    run_folder.check_disk_space(context.folder, to_save, kept=experiment.keep.newest)
    sent = sent_bytes(trainer, checked.params, is_site=experiment.joint is not None)
    return PreparedRun(
        config=config,
        trainer=trainer,
        params=select_trained_arrays(checked.params, state),
        evaluator=evaluator,
        meter=meter,
        state=state,
        first_step=step,
        origin=initial.origin,
        extra=extra,
        cadence=call_cadence,
        bytes_sent=sent,
        sums=_compute_totals(initial, trainer, sent),
        history=history,
        is_complete=is_complete,
        batch_digests=BatchDigests(experiment, extra),
        batch=jax.eval_shape(lambda batch: batch, checked.batch),
    )


def _log_changes(
    run: PreparedRun,
    context: RunContext,
    differences: changed_runs.Differences,
    record: dict[str, Any],
) -> None:
    """Logs a change of the experiment, and re-exports a complete run's model, since no save will do so."""
    if run.is_complete and coordinator.is_first():
        # A fingerprint does not cover `predict` and the metadata, which may have been edited.
        may_be_edited = differences.has_new_code or not run.config.source
        is_verified = run_folder.FINGERPRINT in record and not differences.doubts
        write = write_programs if may_be_edited and is_verified else renew_programs
        if write(context.folder, run.experiment.task, run.trainer, run.state):
            context.log(
                f"the programs of the stored model were written again, with JAX {jax.__version__}"
            )

    if differences.harmless:
        when = "since the run has ended" if run.is_complete else f"after step {run.first_step}"
        context.log(f"adjusted {when}: {describe_changes(differences.harmless)}")
    for note in differences.notes:
        context.log(note)


def _compute_totals(initial: InitialState, trainer: Trainer, sent: Sent) -> Sums:
    """The totals so far. Earlier releases recorded 0 bytes for an algorithm that does not declare them."""
    if trainer.algorithm.bytes_per_step is not None:
        return initial.sums

    (step_bytes,) = sent([initial.step])
    if step_bytes is None:
        return initial.sums._replace(bytes_sent=None)
    return initial.sums._replace(bytes_sent=step_bytes * (initial.step - initial.sums.began))


def _write_folder(
    run: PreparedRun,
    context: RunContext,
    source: Path | None,
    record: dict[str, Any],
    renewed_fields: dict[str, Any],
) -> None:
    """Writes the run's record and an inherited state, and sets later checkpoints aside."""
    config = run.config
    experiment = run.experiment
    folder = context.folder

    # Without a config file the data's fingerprint is among the options, and a different one has been rejected
    # already.
    stream = experiment.task.stream
    fingerprint = ""
    if config.path is not None and coordinator.is_first():
        fingerprint = handshake.data_fingerprint(stream)
    recorded = record.get("data", fingerprint)
    if recorded != fingerprint and not handshake.is_hash_of_whole_batch(recorded, stream):
        warn_in_first_process(
            "the first batch differs from the one that this run began with: the model may have seen test "
            "data"
        )

    init_from = str(source) if source else None
    fields = record_fields(config) | {"data": fingerprint, "init_from": init_from}
    fields[loaded_models.FIELD] = loaded_models.list_digests()
    fields["better"] = directions(experiment.task.evaluations)
    run_folder.write_record(folder, fields, before=record, renewed=renewed_fields)

    saved_state.write_frozen(context, run.state)
    if run.origin == "other run":
        with saved_state.saving(
            context, algorithm=experiment.algorithm.name, asynchronously=False
        ) as saver:
            extra = {**run.extra, **run.sums.as_extra()}
            saver.save(run.first_step, with_frozen(run.state, {}), extra)

    for message in step_folders.set_aside(folder / saved_state.CHECKPOINTS, after=run.first_step):
        context.log(message)


def _gives_recorded_metrics(run: PreparedRun) -> bool:
    """Whether the evaluations give the metrics that were saved with the state, and no others."""
    recorded = run.extra.get(saved_state.EVALUATION, {})
    measured = run.evaluator.measure(run.state, [*run.experiment.task.evaluations])
    if set(metric_names([recorded])) != set(metric_names([measured])):
        return False
    return all(
        math.isclose(measured[name], recorded[name], rel_tol=1e-5, abs_tol=1e-7)
        for name in metric_names([measured])
    )
