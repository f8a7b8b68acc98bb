"""The training loop: it steps, reports, evaluates and saves, and can be killed and resumed at any step."""

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial

import jax

from jaxdist.algorithms.base import State
from jaxdist.errors import NoMemory
from jaxdist.execution.trainer import Trainer
from jaxdist.processes import barriers
from jaxdist.processes.agreed_stop import AgreedFailure
from jaxdist.processes.context import RunContext
from jaxdist.processes.interruption import Interrupted
from jaxdist.processes.lifecycle import exits
from jaxdist.run import memory
from jaxdist.run.evaluation.evaluate import evaluations_due
from jaxdist.run.loop import call_sizes
from jaxdist.run.loop.callback_hook import CallbackHook
from jaxdist.run.loop.hooks import Hook, HookResult
from jaxdist.run.loop.prepared_run import PreparedRun
from jaxdist.run.loop.save_timing import SaveTiming
from jaxdist.run.loop.stacked_runs import StackedTracker, StackedTrainer
from jaxdist.run.loop.tracker import Tracker
from jaxdist.run.metrics.packed_metrics import Metrics
from jaxdist.run.metrics.profiling import Profiler
from jaxdist.storage.run_files import INTERRUPTED_HOOK
from jaxdist.type_aliases import PyTree, StopRequested
from jaxdist.utils.garbage_collection import freeze_live_objects


@dataclass
class TrainingLoop:
    """Trains one run, or several runs of a sweep that are stacked in one program.

    The host stays one call ahead. It waits for other processes only at reports, evaluations, saves and hooks.

    Attributes:
      run: the experiment and its settings; for stacked runs, the first of them.
      context: the folder, the watchdog and the stop request.
      trainer: has the compiled step.
      tracker: records metrics, evaluates and writes checkpoints.
      batches_from: `batches_from(step)` yields the steps and the batch of each call, from that step on.
      state: the current state.
      step: the number of steps that the state has taken.
      hooks: features that get the state between steps.
    """

    run: PreparedRun
    context: RunContext
    trainer: Trainer | StackedTrainer
    tracker: Tracker | StackedTracker
    batches_from: Callable[[int], Iterator[tuple[range, PyTree]]]
    state: State
    step: int
    hooks: Sequence[Hook] = ()
    _is_stopped: bool = False
    # The metrics that are still on the devices, by the first step of their call.
    _pending_metrics: dict[int, Metrics] = field(default_factory=dict)
    _timing: SaveTiming = field(init=False)

    def __post_init__(self) -> None:
        self._timing = SaveTiming(self.step)

    def train(self) -> None:
        """Trains until the run is over or is asked to stop. The last step is always saved."""
        watch = self.context.watch
        tracker = self.tracker
        is_report_due = call_sizes.make_report_schedule(self.run.cadence.report_every, self.step)

        self.state = tracker.lower_rate(self.state, self.step)  # The start may have evaluated it.
        self._start_hooks()
        if not (self._is_stopped or tracker.is_over()):
            self._rehearse_evaluations()

        with contextlib.ExitStack() as stack:
            profiler = stack.enter_context(
                Profiler(self.context.folder, self.run.experiment.profile)
            )
            first_step = self.step
            batches = (
                iter(()) if self._is_stopped or tracker.is_over() else self.batches_from(first_step)
            )
            previous_metrics = None
            while not (self._is_stopped or tracker.is_over() or self.context.stop_requested()):
                profiler.before_step(self.step, self.state)
                watch.enter("data", self.step)
                try:
                    with self._save_on_error("data", "the next batch could not be loaded"):
                        steps, batch = next(batches)
                except Interrupted:
                    break

                watch.enter("step" if self.step > first_step else "compile", self.step)
                # The metrics go before the next call, because the report would otherwise wait for its end.
                has_report = is_report_due(self.step)
                if has_report:
                    tracker.gather(self._pending_metrics, self.step)

                # Only this direction is forbidden, because a host callback may send to a device.
                with (
                    self._save_on_error("step", "the next step could not be started"),
                    jax.transfer_guard_device_to_host("disallow"),
                ):
                    take = self.trainer.step if len(steps) == 1 else self.trainer.steps
                    self.state, metrics = take(self.state, batch)

                if previous_metrics is None and self._will_save_midway():
                    stack.enter_context(freeze_live_objects())  # These now include the traced step.

                # The devices work on this call while the host waits for the one before and reports it.
                jax.block_until_ready(previous_metrics)
                previous_metrics = metrics["finite"]
                if has_report:
                    watch.enter("report", self.step)
                    tracker.report(self.step)

                self.step += len(steps)
                tracker.reach(self.step)
                self._pending_metrics[steps[0] + 1] = metrics

                for hook in self.hooks:
                    if hook.is_due(self.step):
                        has_skipped = self._call_after_step(hook)
                        if has_skipped:
                            batches = self.batches_from(self.step)
                if not self._is_stopped:
                    self._evaluate_and_save(range(steps[-1] + 1, self.step + 1))

            if self._is_stopped or not tracker.is_over():
                self._save_unfinished()

    def _start_hooks(self) -> None:
        """The first hook finishes a step in which it was interrupted, and the others then get that step."""
        interrupted_step = self.step if self.run.extra.get(INTERRUPTED_HOOK) else None
        for index, hook in enumerate(self.hooks):
            self._call_hook(hook, hook.on_start)
            if index and self.step == interrupted_step and hook.is_due(self.step):
                self._call_hook(hook, hook.after_step)
        if self.hooks and not self._is_stopped and self.tracker.must_save():
            self._evaluate_and_save(range(self.step, self.step + 1))

    def _call_after_step(self, hook: Hook) -> bool:
        """`_call_hook` after a step. Callbacks only read the state, so it outlasts their errors."""
        tracker = self.tracker
        if not isinstance(hook, CallbackHook) or not isinstance(tracker, Tracker):
            return self._call_hook(hook, hook.after_step)

        def postpone() -> None:
            steps = range(self.step, self.step + 1)
            names = evaluations_due(self.run.evaluator, steps, self.run.experiment.steps)
            tracker.postpone_callbacks(self.state, self.step, names)

        with self._save_on_error("evaluate", "a callback has failed", before_save=postpone):
            return self._call_hook(hook, hook.after_step)

    def _will_save_midway(self) -> bool:
        experiment = self.run.experiment
        return self.step + experiment.save_every < experiment.steps

    def _save_unfinished(self) -> None:
        if self.step > self.run.first_step:
            self._save()

    @contextlib.contextmanager
    def _save_on_error(
        self, phase: str, problem: str, *, before_save: Callable[[], None] = lambda: None
    ) -> Iterator[None]:
        """Saves the state if a block fails that leaves it intact, so that a bad example costs no training.

        Several processes save only if they have stopped together. Sites skip this save.
        """
        try:
            yield
        except AgreedFailure as stopped:
            is_site = self.run.experiment.joint is not None
            note = "" if is_site else self._try_to_save(phase, str(stopped), before_save)
            error = stopped.wait_for_error()
        except (Exception, SystemExit) as own_error:
            is_alone = jax.process_count() == 1 and self.run.experiment.joint is None
            note = self._try_to_save(phase, problem, before_save) if is_alone else ""
            error = own_error
        else:
            return
        if note:
            error.add_note(note)
        raise error

    def _try_to_save(self, phase: str, problem: str, before_save: Callable[[], None]) -> str:
        """Saves after an error. If that fails too, it returns a note for the first error."""
        if self.step == self.run.first_step:
            return ""
        # A step that has failed on the devices has used up the state.
        if any(x.is_deleted() for x in jax.tree.leaves(self.state)):
            return ""
        try:
            before_save()
            self._save()
            self.tracker.wait_for_saves()
            self.context.log(f"step {self.step} is saved, but {problem}")
            self._barrier(phase)  # No process ends before the first has completed the checkpoint.
        except Exception as failure:
            return f"Step {self.step} could not be saved: {failure}"
        return ""

    def _rehearse_evaluations(self) -> None:
        """Tries the evaluations of a large model at once, because a host without memory kills the process."""
        if isinstance(self.trainer, Trainer) and memory.has_many_bytes(self.state):
            self._barrier("compile")
            reason = memory.shortage(lambda: self.run.evaluator.rehearse(self.state))
            if reason:
                raise NoMemory(f"no step was taken, because the evaluation {reason}")

    def _evaluate_and_save(self, steps: range) -> None:
        """Runs the evaluations and saves that are due at this step or at steps a hook has skipped."""
        names = evaluations_due(self.run.evaluator, steps, self.run.experiment.steps)
        if names is not None:
            self._barrier("evaluate")
            try:
                with self._save_on_error("evaluate", "its evaluation has failed"):
                    reason = memory.shortage(partial(self._evaluate, names))
            except Interrupted:
                self._is_stopped = True
                self._save()
                return
            if reason:
                self._save()
                self.tracker.wait_for_saves()
                raise NoMemory(f"step {self.step} is saved, but its evaluation {reason}")
            self.state = self.tracker.lower_rate(self.state, self.step)

        if any(map(self.tracker.is_save_due, steps)) or self._timing.is_overdue(self.step):
            self._save()

    def _evaluate(self, names: Sequence[str]) -> None:
        """Runs some evaluations. A checkpoint begins before long ones, so that a kill costs no step."""
        tracker = self.tracker
        # The checkpoint of a site has to hold what the sites have decided by their evaluations.
        is_site = self.run.experiment.joint is not None
        if isinstance(tracker, Tracker) and not is_site and self._timing.are_long(names):
            with tracker.evaluating_after(self.state, self.step, names):
                self._save()
                self.context.watch.enter("evaluate", self.step)
                start_time = time.monotonic()
            if tracker.is_over():  # The run now waits for that checkpoint.
                self.context.watch.enter("save", self.step)
        else:
            start_time = time.monotonic()
            tracker.evaluate(self.state, self.step, names)
        self._timing.note_evaluations(names, time.monotonic() - start_time)

    def _save(self) -> None:
        self._barrier("save")
        self._report_all()
        self.tracker.save(self.state, self.step)
        self._timing.note_save()

    def _report_all(self) -> None:
        """Records all steps so far, including the one in flight."""
        self.tracker.gather(self._pending_metrics, self.step)
        self.tracker.report(self.step)

    def _call_hook(
        self, hook: Hook, method: Callable[[State, int, StopRequested], HookResult]
    ) -> bool:
        """Hands the state to a hook, and returns whether the hook has skipped ahead."""
        if self._is_stopped:  # An earlier hook was interrupted.
            return False

        self._barrier(hook.phase)
        result = method(self.state, self.step, self.context.stop_requested)

        self.tracker.add_metrics(self.step, result.metrics)
        has_skipped = result.step > self.step
        if has_skipped:
            self._report_all()
            self.tracker.reach(result.step, has_skipped=True)

        self.state = result.state
        self.step = result.step
        self._is_stopped = result.is_stopped
        self.tracker.take_over(result)

        if result.error:
            self._save_unfinished()
            self.tracker.wait_for_saves()
            exits.raise_in_script(result.error_type(f"step {self.step}: {result.error}"))
        return has_skipped

    def _barrier(self, phase: str) -> None:
        self.context.watch.enter(phase, self.step)
        barriers.wait_for_all(phase, self.step, folder=self.context.folder)
