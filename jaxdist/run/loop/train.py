"""The training loop: trains, evaluates, records and saves; can be killed and resumed at any step."""

from collections.abc import Callable
from pathlib import Path

import jax

from jaxdist.algorithms.base import State
from jaxdist.processes import barriers, signals
from jaxdist.run.config_file import Config
from jaxdist.run.jobs import own_inputs
from jaxdist.run.jobs.outer_steps import OuterSteps, Taken, job_locked
from jaxdist.run.loop import calls, input_pipeline, outcome, throughput
from jaxdist.run.loop.calls import DeviceWork
from jaxdist.run.loop.evaluate import evaluations_due
from jaxdist.run.loop.outcome import Outcome
from jaxdist.run.loop.preparing import Resume, Say, Start, prepare, with_other_jobs
from jaxdist.run.loop.profiling import Profiler
from jaxdist.run.loop.tracked_run import TrackedRun, tracked
from jaxdist.run.record import compiled_programs, folder_lock, run_folder
from jaxdist.run.warm_start import NOTHING, InitFrom
from jaxdist.supervise.watchdog import NOBODY, Watch


def train(
    config: Config,
    folder: Path,
    *,
    resume: Resume = "auto",
    say: Say = print,
    watch: Watch = NOBODY,
    init_from: InitFrom = NOTHING,
) -> Outcome:
    """Trains an experiment, or resumes it from the newest checkpoint in its folder.

    Args:
      config: the result of `config_file.read`.
      folder: the run's folder (see `jaxdist/storage/paths.py`), created if missing. Its files are listed in
        `jaxdist/run/record/run_folder.py`.
      resume: `"must"` refuses a folder without a checkpoint, `"never"` a folder with one.
      say: called with each line for the user.
      watch: is notified of each phase of the loop.
      init_from: another run, from whose newest checkpoint a new run starts.

    Raises:
      Refused: the folder holds another experiment or is in use, or the first batch is not fit for training.
        Nothing was changed.
      NotFinite: a loss, a gradient or a parameter is not finite; the message names step, worker and leaf.
        Earlier checkpoints are kept.
      NoRoom: the disk is full, or the folder was removed.
    """
    with (
        folder_lock.locked(folder, say=say, now=watch.now) as check,
        job_locked(config.experiment.joint, say=say, now=watch.now) as check_joint,
        own_inputs.agreed(config, folder, say=say, moved=watch.moved) as config,
        signals.stop_requested(say) as stop_requested,
        compiled_programs.cached_in(folder) as store_programs,
        run_folder.marking_divergence(folder),
    ):
        start = prepare(
            config, folder, check=check, resume=resume, say=say, watch=watch, init_from=init_from
        )
        watch, seconds = throughput.phase_seconds(watch)
        with (
            tracked(start, check=check, say=say, moved=watch.moved, recorded=store_programs) as run,
            input_pipeline.batches_of_run(start, loaded=watch.loaded) as batches,
            with_other_jobs(start, check=check_joint, say=say, moved=watch.moved) as outer,
        ):
            program = DeviceWork(start.trainer.step, start.trainer.steps, start.state, batches)
            state, done = train_loop(program, run, start, stop_requested, watch, outer)
        watch.enter("end", done)
        result = outcome.finish_run(start, state, done, finished=run.is_over(), say=say)
        store_programs()
    if done > start.begin:
        say(throughput.phase_summary(seconds()))
    return result


def train_loop(
    program: DeviceWork,
    run: TrackedRun,
    start: Start,
    stop_requested: Callable[[], bool],
    watch: Watch = NOBODY,
    outer: OuterSteps | None = None,
) -> tuple[State, int]:
    """Trains until the run is over or the user stops it; returns the last state and its step.

    The host stays one call ahead of its devices. It waits for other processes only at reports, evaluations
    and saves, and for other jobs at outer steps.
    """
    experiment, state, done, pending = start.config.experiment, program.state, start.begin, {}
    is_report_due, is_stopped = calls.report_due(start.cadence.report_every, done), False

    def barrier(phase: str) -> None:
        watch.enter(phase, done)
        barriers.wait_for_all(phase, done, folder=start.folder)

    def save() -> None:
        barrier("save")
        run.report(pending, done)
        run.save(state, done, *([outer.position] if outer else []))

    def evaluate_and_save(passed: range) -> None:  # several steps if this job has skipped some
        if (due := evaluations_due(start.evaluations, passed, experiment.steps)) is not None:
            barrier("evaluate")
            run.evaluate(state, done, due)
        if any(map(run.save_due, passed)):
            save()

    def meet(others: Callable[[State, int, Callable[[], bool]], Taken]) -> bool:
        """Meets the other jobs; returns whether this one goes on from a later step, where they are."""
        nonlocal state, done, is_stopped
        barrier("outer")
        last, before = done == experiment.steps, done  # the last one is waited for, or nothing ends
        taken = others(state, done, (lambda: False) if last else stop_requested)
        run.add(done, taken.line)
        if taken.step > done:
            run.report(pending, done)
            run.restart_rates()
            run.reach(taken.step)
        state, done, is_stopped = taken.state, taken.step, taken.is_stopped
        return done > before

    if outer and meet(outer.begin) and run.is_over():
        evaluate_and_save(range(done, done + 1))
    with Profiler(start.folder, experiment.profile) as profiler:
        batches, first = program.batches(done), done
        while not (is_stopped or run.is_over() or stop_requested()):
            profiler.before_step(done, state)
            watch.enter("data", done)
            steps, batch = next(batches)
            watch.enter("step" if done > first else "compile", done)
            call = program.steps if len(steps) > 1 else program.step
            with jax.transfer_guard_device_to_host("disallow"):  # a callback may send to a device
                state, metrics = call(state, batch)
            jax.block_until_ready([*pending.values()][-1:])
            if is_report_due(done):
                watch.enter("report", done)
                run.report(pending, done)
            done += len(steps)
            run.reach(done)
            pending[steps[0] + 1] = metrics
            if outer and outer.due(done) and meet(outer.take):
                batches = program.batches(done)
            if not is_stopped:
                evaluate_and_save(range(steps[-1] + 1, done + 1))
        if done > start.begin and (is_stopped or not run.is_over()):  # else it is saved
            save()
    return state, done
