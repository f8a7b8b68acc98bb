"""The settings by which a run lowers its learning rate when a validation metric stops improving."""

import math
from dataclasses import dataclass
from numbers import Real

from jaxdist.errors import Refused
from jaxdist.utils.arguments import check_count, is_count


@dataclass(frozen=True, kw_only=True)
class Plateau:
    """Lowers the learning rate when the metric of `Keep(best=...)` stalls; pass it as `Experiment(plateau=)`.

    `optax.contrib.reduce_on_plateau` decides after each evaluation, once for all workers. The optimizer has
    to keep its rate in its state, as `optax.inject_hyperparams(optax.adam)(learning_rate=0.01)` does, so
    that nothing is compiled again. If an inner and an outer optimizer both do so, only the inner rate falls.

    Args:
      patience: the number of evaluations without an improvement after which the rate is lowered.
      factor: the rate is multiplied by this.
      min_delta: the smallest change that counts as an improvement.
      cooldown: the number of evaluations after a reduction that do not count toward the patience.
      min_scale: the rate stays at or above this share of its initial value.

    Example:
      >>> Plateau(patience=3, factor=0.5).min_scale
      0.0
    """

    patience: int
    factor: float = 0.1
    min_delta: float = 0.0
    cooldown: int = 0
    min_scale: float = 0.0

    def __post_init__(self) -> None:
        check_count("patience", self.patience)
        if not is_count(self.cooldown, least=0):
            raise Refused(
                f"cooldown={self.cooldown!r}: expected 0 or more evaluations; write cooldown=2"
            )
        if not (isinstance(self.factor, Real) and 0 < self.factor < 1):
            raise Refused(
                f"factor={self.factor!r}: expected a number between 0 and 1; write factor=0.5"
            )
        if not (isinstance(self.min_delta, Real) and 0 <= self.min_delta < math.inf):
            raise Refused(
                f"min_delta={self.min_delta!r}: expected 0 or more; write min_delta=0.001"
            )
        if not (isinstance(self.min_scale, Real) and 0 <= self.min_scale <= 1):
            raise Refused(f"min_scale={self.min_scale!r}: expected 0 to 1; write min_scale=0.01")
