"""The hook that calls the functions of `Experiment.callbacks`."""

import contextlib
from typing import Any

from jaxdist.algorithms.base import State
from jaxdist.errors import Refused
from jaxdist.run.loop.hooks import HookResult
from jaxdist.run.loop.prepared_run import PreparedRun
from jaxdist.type_aliases import PyTree, StopRequested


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
        """Calls the functions that are due, each with a model of its own."""
        metrics: dict[str, float] = {}
        for i, (function, every) in enumerate(self._callbacks):
            if step % every:
                continue
            with contextlib.chdir("."):  # The function must not move the run's folder.
                result = function(self._trainer.readout(state, share_frozen=True), step)

            for name, value in _as_metrics(result).items():
                first = self._first_to_return.setdefault(name, i)
                if first != i:
                    raise Refused(
                        f"callbacks[{first}] and callbacks[{i}] both return the metric {name!r}: expected "
                        "different names; rename one of them"
                    )
                metrics[name] = value
        return HookResult(state, step, metrics)

    def checkpoint_extra(self, step: int) -> dict[str, Any]:
        """Stores nothing."""
        return {}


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
