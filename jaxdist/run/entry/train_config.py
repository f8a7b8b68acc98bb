"""Trains a config in a folder: locks the folder, prepares the run, and runs the training loop."""

import contextlib
from pathlib import Path
from typing import TYPE_CHECKING

from jaxdist.errors import Refused
from jaxdist.processes import coordinator, folder_lock, signals
from jaxdist.processes.context import RunContext
from jaxdist.processes.lifecycle import tracebacks
from jaxdist.processes.lifecycle.watchdog import NO_WATCHDOG, Watch
from jaxdist.run.config.config_file import Config, check_shareable
from jaxdist.run.entry.recorded_memory import fill_in_memory
from jaxdist.run.identity.messages import suggest_new_run
from jaxdist.run.loop import input_pipeline, outcome, overwrite
from jaxdist.run.loop.callback_hook import CallbackHook
from jaxdist.run.loop.hooks import Hook
from jaxdist.run.loop.last_lines import describe_ending
from jaxdist.run.loop.late_evaluations import evaluate_earlier_winners
from jaxdist.run.loop.outcome import Outcome
from jaxdist.run.loop.preparing import prepare
from jaxdist.run.loop.tracker import open_tracker
from jaxdist.run.loop.training_loop import TrainingLoop
from jaxdist.run.metrics import throughput
from jaxdist.run.privacy.planning import fill_in_clip_norm
from jaxdist.run.record import compiled_programs, run_folder
from jaxdist.run.record.run_warnings import RunWarnings
from jaxdist.run.restore.warm_start import NOTHING, InitFrom
from jaxdist.storage import paths, privacy_status, run_files
from jaxdist.type_aliases import Log, Resume
from jaxdist.utils import result_warnings
from jaxdist.utils.terminal import printable

if TYPE_CHECKING:  # These are imported only by the runs that need them, which keeps the start fast.
    from jaxdist.run.privacy.hook import PrivacyHook

# The folder of a new run may have these before it has a record.
FIRST_FILES = folder_lock.LOCK, run_files.STATUS, run_files.SUPERVISOR_LOCK, tracebacks.ERRORS


def train_config(
    config: Config,
    folder: Path,
    *,
    resume: Resume = "auto",
    log: Log = print,
    watch: Watch = NO_WATCHDOG,
    init_from: InitFrom = NOTHING,
) -> Outcome:
    """Trains an experiment, or resumes it from the newest checkpoint in its folder.

    Args:
      config: the result of `config_file.read`.
      folder: the run's folder (see `jaxdist/storage/paths.py`), created if missing. Its files are listed in
        `jaxdist/run/record/run_folder.py`.
      resume: `"must"` rejects a folder without a checkpoint, `"never"` a folder with one. `"overwrite"`
        replaces the run in the folder; see `overwrite.choose_resume`. `"force"` continues it with any change.
      log: shows a message to the user.
      watch: is notified of each phase of the loop.
      init_from: another run, from whose newest checkpoint a new run starts.

    Raises:
      Refused: the folder holds another experiment or is in use, or the first batch is not fit for training.
        Nothing was changed.
      NotFinite: a loss, a gradient or a parameter is not finite; the message names step, worker and leaf.
        Earlier checkpoints are kept.
      NoRoom: the disk is full, or the folder was removed.
    """
    check_shareable(config, folder, resume)
    config = fill_in_clip_norm(config)
    warnings = RunWarnings(folder, config.warnings)
    with contextlib.ExitStack() as stack:
        stack.enter_context(result_warnings.report_to(warnings.add))
        assert_lock_held = stack.enter_context(
            folder_lock.lock_folder(folder, log=log, now=watch.now)
        )
        context = RunContext(folder, log, watch, assert_lock_held)
        config = fill_in_memory(config, folder, resume)
        joint = config.experiment.joint
        if joint is not None:
            paths.close_to_others(folder, own_names=FIRST_FILES)
        if joint is not None and resume != "must":
            from jaxdist.run.sites.hook import replace_draft

            replace_draft(joint, config.experiment, context)
        if resume != "must" and overwrite.is_interrupted(folder):
            resume = "overwrite"

        privacy_hook = stack.enter_context(_open_privacy_hook(config, context, init_from, resume))
        hooks: list[Hook] = [privacy_hook] if privacy_hook else []
        site = None
        if joint is not None:
            from jaxdist.run.sites.hook import open_site_hook

            site = stack.enter_context(
                open_site_hook(
                    joint,
                    config,
                    context,
                    lambda: privacy_hook.budget if privacy_hook else None,
                    overwrites=resume == "overwrite",
                    check_limits=privacy_hook.check_limits if privacy_hook else None,
                )
            )
            config = site.config
            hooks.insert(0, site)

        stop_requested = stack.enter_context(signals.stop_requested(log))
        store_programs = stack.enter_context(compiled_programs.caching_programs(folder))

        run = prepare(
            config,
            context,
            hooks,
            resume=resume,
            init_from=init_from,
            after_removal=site.move_into_run_folder if site else None,
            earlier_run=site.earlier_run if site else None,
        )
        stack.enter_context(overwrite.guard_advice(resume))
        stack.enter_context(warnings.recording())
        if run.is_complete:
            warnings.reissue_earlier()
            hooks = []
        elif run.experiment.callbacks:
            hooks.append(CallbackHook(run))

        def after_report_or_save() -> None:
            store_programs()
            warnings.store()

        watch, read_phase_seconds = throughput.phase_seconds(watch)
        context = context._replace(watch=watch, stop_requested=stop_requested)
        with contextlib.ExitStack() as training:
            training.enter_context(run_folder.marking_errors(folder, assert_lock_held))
            evaluate_earlier_winners(run, context)
            tracker = training.enter_context(
                open_tracker(run, context, hooks, after_report_or_save=after_report_or_save)
            )
            open_batches = input_pipeline.batches_of_run
            if privacy_hook:
                open_batches = privacy_hook.batches_of_run
            batches = training.enter_context(open_batches(run, loaded=watch.loaded))
            for hook in hooks:
                training.enter_context(hook.running(run))

            loop = TrainingLoop(
                run, context, run.trainer, tracker, batches, run.state, run.first_step, hooks
            )
            loop.train()

        watch.enter("end", loop.step)
        result = outcome.finish_run(run, context, loop.state, loop.step, finished=tracker.is_over())
        store_programs()

    if loop.step > run.first_step:
        log(throughput.phase_summary(tracker.seconds(), read_phase_seconds()))
    if result.finished and coordinator.is_first():
        for line in describe_ending(run, context, result.step):
            log(printable(line))
    if privacy_hook:
        for line in privacy_status.read_statement(folder).splitlines():
            log(printable(line))
    for line in warnings.format_lines():
        log(line)
    return result


def _open_privacy_hook(
    config: Config, context: RunContext, init_from: InitFrom, resume: Resume
) -> "contextlib.AbstractContextManager[PrivacyHook | None]":
    """The hook of a private run, or None."""
    settings = config.experiment.privacy
    if settings is not None:
        from jaxdist.run.privacy.hook import open_privacy_hook

        return open_privacy_hook(settings, config.experiment, context, init_from)
    if resume != "overwrite" and paths.exists(context.folder / privacy_status.STATUS_FILE):
        raise Refused(
            f"{context.folder} holds a run with differential privacy, and this experiment has none: turn it "
            f"on again, {suggest_new_run(config)}"
        )
    return contextlib.nullcontext()
