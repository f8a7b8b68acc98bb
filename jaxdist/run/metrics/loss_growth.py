"""Tells that a run has diverged although its loss is finite, because it ends far above its start."""

import statistics
from collections import deque
from collections.abc import Mapping
from typing import Any

from jaxdist.errors import NotFinite

FIRST_LOSSES = "first_losses"  # The entry of a checkpoint.
# Medians are compared, so that a few unusual batches decide nothing.
FIRST_STEPS = 5
LAST_STEPS = 21


class LossGrowth:
    """Keeps the first and the newest losses of a run.

    Args:
      most: see `Task.max_loss_growth`.
      extra: what the checkpoint has stored from which the run resumes.
    """

    def __init__(self, most: float, extra: Mapping[str, Any]) -> None:
        self._most = most
        self._first: list[float] = list(extra.get(FIRST_LOSSES, ()))
        self._last = deque[float](maxlen=LAST_STEPS)

    def add(self, loss: float) -> None:
        """Notes the loss of the next step."""
        if len(self._first) < FIRST_STEPS:
            self._first.append(loss)
        else:
            self._last.append(loss)

    def as_extra(self) -> dict[str, Any]:
        """What a checkpoint stores."""
        return {FIRST_LOSSES: [*self._first]} if self._first else {}

    def check_end(self, step: int) -> None:
        """Raises `NotFinite` if the loss has grown too much. A start near 0 counts as 1."""
        if not self._last:
            return
        start = statistics.median(self._first)
        end = statistics.median(self._last)
        if end > self._most * max(abs(start), 1):
            raise NotFinite(
                f"step {step}: the run has diverged, because its loss began at {start:.3g} and ends at "
                f"{end:.3g}; any checkpoints are kept; use a smaller learning rate, or clip the gradient; if "
                "this loss is meant to grow, write task._replace(max_loss_growth=math.inf)"
            )
