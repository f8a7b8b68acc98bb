"""Presents several runs of a sweep to the training loop as one, whose arrays have a leading axis of runs."""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

import jax

from jaxdist.algorithms.base import State
from jaxdist.errors import NotFinite
from jaxdist.processes.interruption import Interrupted
from jaxdist.run.experiment import get_best_metric
from jaxdist.run.loop import outcome
from jaxdist.run.loop.hooks import HookResult
from jaxdist.run.loop.tracker import Tracker
from jaxdist.run.metrics.packed_metrics import Metrics
from jaxdist.run.record import run_folder
from jaxdist.type_aliases import PyTree


class StackedTrainer(NamedTuple):
    """`Trainer.step` and `Trainer.steps`, mapped over the runs."""

    step: Callable[[State, PyTree], tuple[State, Metrics]]
    steps: Callable[[State, PyTree], tuple[State, Metrics]]


class StackedTracker:
    """A `Tracker` for stacked runs, which passes each run's row of the state and metrics to its own.

    A run drops out after its last save, or when it is no longer finite. The others continue.
    """

    def __init__(self, trackers: Sequence[Tracker], unstack: Callable[[State, int], State]) -> None:
        self._active = dict(enumerate(trackers))  # The key is the run's row in the stacked arrays.
        self._unstack = unstack
        self._gathered: dict[int, Metrics] = {}
        self._is_stopping = False

    def is_over(self) -> bool:
        """Whether all runs have dropped out."""
        return not self._active

    def is_save_due(self, step: int) -> bool:
        """Whether any run is due for a checkpoint."""
        return any(tracker.is_save_due(step) for tracker in self._active.values())

    def reach(self, step: int, *, has_skipped: bool = False) -> None:
        """Notes in all runs that a step has been dispatched."""
        for tracker in self._active.values():
            tracker.reach(step, has_skipped=has_skipped)

    def add_metrics(self, step: int, metrics: Mapping[str, float]) -> None:
        """Adds the same metrics to the records of all runs."""
        for tracker in self._active.values():
            tracker.add_metrics(step, metrics)

    def take_over(self, result: HookResult) -> None:
        """Notes the result of a hook in all runs."""
        for tracker in self._active.values():
            tracker.take_over(result)

    def must_save(self) -> bool:
        """Whether any run has reached its best or final state."""
        return any(tracker.must_save() for tracker in self._active.values())

    def gather(self, calls: dict[int, Metrics], last_step: int) -> None:
        """Takes the metrics of some calls. A single process holds them, so they need no program."""
        self._gathered |= calls
        calls.clear()

    def report(self, last_step: int) -> None:
        """Fetches the metrics of all runs at once, and records them in each."""
        metrics = jax.device_get(self._gathered)
        self._gathered = {}
        for row, tracker in [*self._active.items()]:
            with self._drop_if_diverged(row):
                tracker.gather(jax.tree.map(lambda x, row=row: x[row], metrics), last_step)
                tracker.report(last_step)

    def evaluate(self, state: State, step: int, names: Sequence[str]) -> None:
        """Evaluates one run after the other, until a stop or an error breaks that off."""
        waiting = dict(self._active)
        for row in list(waiting):
            tracker = waiting.pop(row)
            try:
                with self._drop_if_diverged(row):
                    tracker.evaluate(self._unstack(state, row), step, names)
            except Interrupted, Exception:
                self._is_stopping = True
                for later_row, later in waiting.items():
                    later.postpone_evaluation(self._unstack(state, later_row), step, names)
                raise

    def lower_rate(self, state: State, step: int) -> State:
        """Changes nothing, because a run with a plateau is trained by itself."""
        return state

    def save(self, state: State, step: int) -> None:
        """Saves the runs that are due. If none is due, the loop is stopping, and all are saved."""
        rows = [row for row, tracker in self._active.items() if tracker.is_save_due(step)]
        if self._is_stopping or not rows:
            rows = list(self._active)

        for row in rows:
            tracker = self._active[row]
            with self._drop_if_diverged(row):
                run_state = self._unstack(state, row)
                tracker.save(run_state, step)
                if tracker.is_over():
                    if get_best_metric(tracker.run.experiment):  # This step may be the best one.
                        tracker.wait_for_saves()
                    # A plot takes as long as hundreds of small steps, and `jaxdist compare` draws all runs.
                    outcome.finish_run(
                        tracker.run, tracker.context, run_state, step, finished=True, draw=False
                    )
                    del self._active[row]

    def wait_for_saves(self) -> None:
        """Returns when the checkpoints of all runs are on disk."""
        for tracker in self._active.values():
            tracker.wait_for_saves()

    @contextlib.contextmanager
    def marking_errors(self) -> Iterator[None]:
        """Records an error of the block in all runs that have not dropped out."""
        try:
            yield
        except Exception as error:
            for tracker in self._active.values():
                context = tracker.context
                run_folder.mark_failed(context.folder, error, context.assert_lock_held)
            raise

    @contextlib.contextmanager
    def _drop_if_diverged(self, row: int) -> Iterator[None]:
        try:
            yield
        except NotFinite as error:
            context = self._active.pop(row).context
            context.log(f"{context.folder.name} ended: {error}")
            run_folder.mark_diverged(context.folder, error)
