"""What a detector gets, and what it returns."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import NamedTuple

from jaxdist.execution.loss.loss_trace import LossTrace
from jaxdist.execution.loss.model_calls import Inputs, Weights
from jaxdist.execution.step_spec import StepSpec
from jaxdist.execution.whole_batch.plan import Split
from jaxdist.type_aliases import PyTree


class Finding(NamedTuple):
    """Something that a user should know about a loss."""

    warning: str
    refusal: str = ""  # With this name, of `REFUSALS`, the warning is an error.


class TracedStep(NamedTuple):
    """A step whose loss has been traced.

    Attributes:
      trace: that of the loss, for `weights` and `inputs`, which are the shapes of one microbatch.
      try_trace: `try_trace(spec, batch)` traces the loss for other options or shapes; None if that fails.
      arguments: the shapes of the weights and the inputs of one worker, with all of its examples.
      enter_mesh: returns the context in which the functions of a worker are traced.
      split: how the step splits its batch.
    """

    spec: StepSpec
    trace: LossTrace
    weights: Weights
    inputs: Inputs
    try_trace: Callable[[StepSpec, PyTree], LossTrace | None]
    arguments: tuple[Weights, Inputs]
    enter_mesh: Callable[[], AbstractContextManager[None]]
    split: Split
