"""Tells of the steps that loss scaling has skipped, and fails a run that has taken none."""

import math
from collections.abc import Mapping

from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.loss_scale import get_loss_scale
from jaxdist.algorithms.optax_tools.skipped_steps import skips_non_finite
from jaxdist.errors import NotFinite
from jaxdist.execution.loss_scaling import OVERFLOW_FIXES
from jaxdist.processes.first_process import warn_in_first_process


class LostSteps:
    """Gives each of these warnings once."""

    def __init__(self, state: State, *, steps: int) -> None:
        self._steps = steps
        self._overflows = 0.0
        self._has_scale = get_loss_scale(state) is not None
        # With `optax.apply_if_finite`, the user has asked to skip such steps.
        self._warns_of_loss = self._has_scale and not skips_non_finite(state)

    def check_record(self, step: int, metrics: Mapping[str, float]) -> None:
        """Warns of the steps that loss scaling has skipped, unless these are its usual overflows."""
        if self._warns_of_loss and not math.isfinite(metrics.get("loss", 0)):
            self._warns_of_loss = False
            warn_in_first_process(
                f"step {step} was skipped, because its loss is not finite, which no loss scale changes; "
                "check the data of this step, and the metric overflows, which counts all skipped steps; "
                f"{OVERFLOW_FIXES}"
            )

        overflows = metrics.get("overflows", 0) if self._has_scale else 0
        self._overflows = overflows
        if step == self._steps and step / 2 < overflows < step:
            warn_in_first_process(
                f"{overflows:g} of the {step} steps were skipped, because their gradients overflowed; begin "
                f"with a smaller loss_scale; if that does not help: {OVERFLOW_FIXES}"
            )

    def check_end(self, step: int) -> None:
        """Raises `NotFinite` if every step up to this last one was skipped."""
        if step and self._overflows >= step:
            raise NotFinite(
                f"step {step}: all steps were skipped, because their gradients overflowed, so the model is "
                f"untrained; begin with a smaller loss_scale; if that does not help: {OVERFLOW_FIXES}"
            )
