"""The interface by which a feature takes part in a run without the training loop knowing it."""

from collections.abc import Mapping
from contextlib import AbstractContextManager
from typing import Any, NamedTuple, Protocol

from jaxdist.algorithms.base import State
from jaxdist.errors import Refused
from jaxdist.run.loop.prepared_run import PreparedRun
from jaxdist.type_aliases import PyTree, StopRequested


class HookResult(NamedTuple):
    """The state and the step from which the loop continues after a hook.

    Attributes:
      state: the state at `step`.
      step: the current step. A hook may skip ahead, for example to catch up with other sites.
      metrics: numbers to add to the record of the step at which the hook was called.
      is_stopped: whether the hook was interrupted. The loop then saves and ends.
      error: the message with which it then ends; empty after a stop request.
      error_type: the exception for that message.
      evaluation: results of evaluations at `step`, which the loop records and does not repeat.
      is_best: whether this state is the best so far, and so needs a checkpoint.
      is_over: whether the hook has completed the run, perhaps before its last step.
    """

    state: State
    step: int
    metrics: Mapping[str, float] = {}
    is_stopped: bool = False
    error: str = ""
    error_type: type[Refused] = Refused
    evaluation: Mapping[str, float] = {}
    is_best: bool = False
    is_over: bool = False


class Hook(Protocol):
    """A feature that works on the host between steps. All processes call its methods, in the order below.

    Attributes:
      phase: the watchdog's name for the time in `on_start` and `after_step`.
      skips_steps: whether the metrics of the run may lack steps because the hook has skipped them.
      bytes_metric: the metric of the hook that counts the bytes sent, in place of the algorithm's count.
    """

    phase: str
    skips_steps: bool
    bytes_metric: str | None

    def check(self, shapes: PyTree, *, is_new: bool) -> None:
        """May reject the run, given the shapes of its trained parameters, before anything is restored."""
        ...

    def register(self, run: PreparedRun, shapes: PyTree) -> None:
        """Records the run elsewhere. This is the last chance to reject it before its folder is written."""
        ...

    def running(self, run: PreparedRun) -> AbstractContextManager[object]:
        """Holds the hook's resources while the loop runs. It is not entered for a complete run."""
        ...

    def on_start(self, state: State, step: int, stop: StopRequested) -> HookResult:
        """Runs before the first step. The state is donated."""
        ...

    def is_due(self, step: int) -> bool:
        """Whether to call `after_step` now; the loop asks once after each call of the compiled step."""
        ...

    def after_step(self, state: State, step: int, stop: StopRequested) -> HookResult:
        """Runs before the evaluation and the checkpoint of a step. The state is donated."""
        ...

    def checkpoint_extra(self, step: int) -> dict[str, Any]:
        """What a checkpoint stores for the hook, as JSON. It comes back as `PreparedRun.extra`."""
        ...
