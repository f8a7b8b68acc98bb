"""The hook that calls the functions of `Experiment.callbacks`."""

import contextlib
from typing import Any

import jax

from jaxdist.algorithms.base import State
from jaxdist.errors import Refused
from jaxdist.processes import coordinator
from jaxdist.processes.agreed_stop import ANSWER_SECONDS, AgreedFailure
from jaxdist.processes.lifecycle import exits
from jaxdist.run.loop.hooks import HookResult
from jaxdist.run.loop.prepared_run import PreparedRun
from jaxdist.type_aliases import PyTree, StopRequested

LONGEST_CALLBACK_SECONDS = 86_400.0  # The watchdog ends a callback that hangs.


class CallbackHook:
    """A `Hook` for a run that is already prepared."""

    phase: str = "evaluate"
    skips_steps: bool = False
    bytes_metric: str | None = None

    def __init__(self, run: PreparedRun) -> None:
        self._trainer = run.trainer
        self._callbacks = run.experiment.callbacks
        self._first_to_return: dict[str, int] = {}

    def check(self, shapes: PyTree, *, is_new: bool) -> None:
        """Accepts any run."""

    def register(self, run: PreparedRun, shapes: PyTree) -> None:
        """Records nothing."""

    def running(self, run: PreparedRun) -> contextlib.AbstractContextManager[object]:
        """Holds nothing."""
        return contextlib.nullcontext()

    def on_start(self, state: State, step: int, stop: StopRequested) -> HookResult:
        """Changes nothing."""
        return HookResult(state, step)

    def is_due(self, step: int) -> bool:
        """Whether any callback is due."""
        return any(step % callback.every == 0 for callback in self._callbacks)

    def after_step(self, state: State, step: int, stop: StopRequested) -> HookResult:
        """Calls the functions that are due.

        Raises:
          AgreedFailure: in all of several processes, if a function has failed in one.
        """
        if jax.process_count() == 1:
            return HookResult(state, step, self._call_functions(state, step))

        metrics = {}
        error = None
        try:
            metrics = self._call_functions(state, step)
        except Exception as own_error:
            if exits.is_runtime_failure(own_error):
                raise
            error = own_error
        _agree_on_failure(error)
        return HookResult(state, step, metrics)

    def _call_functions(self, state: State, step: int) -> dict[str, float]:
        """Gives each function a model of its own, and returns the metrics of all."""
        metrics: dict[str, float] = {}
        for i, (function, every) in enumerate(self._callbacks):
            if step % every:
                continue
            # The function must not move the run's folder.
            with contextlib.chdir("."), self._trainer.spec.axes.set_user_mesh():
                result = function(self._trainer.readout(state, share_frozen=True), step)

            for name, value in _as_metrics(result).items():
                first = self._first_to_return.setdefault(name, i)
                if first != i:
                    raise Refused(
                        f"callbacks[{first}] and callbacks[{i}] both return the metric {name!r}: expected "
                        "different names; rename one of them"
                    )
                metrics[name] = value
        return metrics

    def checkpoint_extra(self, step: int) -> dict[str, Any]:
        """Stores nothing."""
        return {}


def _agree_on_failure(error: Exception | None) -> None:
    """A process with an error waits only briefly, because the others may wait for it inside the callback."""
    seconds = LONGEST_CALLBACK_SECONDS if error is None else ANSWER_SECONDS
    try:
        failures = coordinator.all_gather_json("callbacks", error is not None, seconds=seconds)
    except RuntimeError as timeout:
        raise error or timeout from None
    if error is not None and None in failures:
        raise error
    if any(failures):
        raise AgreedFailure(f"a callback has failed in process {failures.index(True)}", error)


def _as_metrics(result: Any) -> dict[str, float]:
    try:
        items = () if result is None else result.items()
        # A slash would mark the metric of an evaluation.
        return {f"callback.{name}".replace("/", "."): float(x) for name, x in items}
    except (AttributeError, TypeError, ValueError) as error:
        raise Refused(
            f"a callback returned a {type(result).__name__}: expected None or a dict of numbers; to change "
            "the model, write jd.tasks.Task(after_update=...)"
        ) from error
