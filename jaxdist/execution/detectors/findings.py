"""What a detector gets, and what it returns."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

from jaxdist.execution.loss.loss_trace import LossTrace
from jaxdist.execution.loss.model_calls import Inputs, Weights
from jaxdist.execution.step_spec import StepSpec
from jaxdist.execution.whole_batch.plan import Split
from jaxdist.type_aliases import PyTree

# Runs a test on every worker; see `probe_workers`.
Probe = Callable[[Callable[..., Any]], Any]


class Finding(NamedTuple):
    """Something that a user should know about a loss."""

    warning: str = ""  # It is empty if there is nothing to fix.
    microbatch_effect: str = ""  # Why another `accumulate` would give another model.
    refusal: str = ""  # With this name, of `REFUSALS`, the warning is an error.


class TracedStep(NamedTuple):
    """A step whose loss has been traced.

    Attributes:
      trace: that of the loss, for `weights` and `inputs`, which are the shapes of one microbatch.
      rows: the shapes of one worker's batch.
      try_trace: `try_trace(spec, batch)` traces the loss for other options or shapes; None if that fails.
      arguments: the shapes of the weights and the inputs of one worker, with all of its examples.
      enter_mesh: returns the context in which the functions of a worker are traced.
      split: how the step splits its batch.
      is_first_step: whether the step is about to run, so that no later check can measure more.
      probe: measures on the first batch; None if there are only shapes.
      is_compared: whether a run asks what another `accumulate` would change.
    """

    spec: StepSpec
    trace: LossTrace
    weights: Weights
    inputs: Inputs
    rows: PyTree
    try_trace: Callable[[StepSpec, PyTree], LossTrace | None]
    arguments: tuple[Weights, Inputs]
    enter_mesh: Callable[[], AbstractContextManager[None]]
    split: Split
    is_first_step: bool = False
    probe: Probe | None = None
    is_compared: bool = False
