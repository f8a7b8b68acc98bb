"""`jd.DPSGD`: differential privacy for each record.

Abadi et al., Deep Learning with Differential Privacy, CCS 2016. arXiv:1607.00133
"""

import math
import numbers
import os
from dataclasses import dataclass

from jaxdist.errors import Refused

# The accountant is accurate within these bounds.
EPSILONS = (0.01, 100.0)
DELTAS = (1e-12, 0.1)
NO_LEDGER = "none"


@dataclass(frozen=True, kw_only=True)
class DPSGD:
    """DP-SGD: differential privacy for each example of a run or a site, as `jd.Experiment(privacy=...)`.

    In each step, every example is drawn independently (Poisson sampling), at a rate that gives the stream's
    `batch_size` on average. The gradient of each example is clipped, and their sum gets Gaussian noise. The
    noise is calibrated so that all steps of the experiment together spend `epsilon`. Samples and noise come
    from a secret that is new at each start and is never stored, so no two runs give the same model.

    It needs the extra `privacy`. docs/sites/differential_privacy.md says what is protected, and what is not.

    Args:
      epsilon: what this training may spend. Smaller values are more private; 1 to 8 are common.
      delta: the delta of the guarantee. It has to be below one over the number of examples.
      clip_norm: the L2 norm to which the gradient of each example is clipped. None means `Task.clip_norm`,
        which a table derives from its schema, and the last layer of an image model from its size.
      ledger: the file that counts what has been spent on these data, outside the run folder. A training needs
        it; name the same file in every training on the same data. With "none", a run without sites counts
        only its own steps, in its checkpoints.
      total_epsilon: what all trainings in the ledger may spend together. None means the limit that the ledger
        has, which for a new ledger is `epsilon`.

    Raises:
      Refused: a number is out of range, or the ledger is not a local path.

    Example:
      >>> import jaxdist as jd, optax
      >>> experiment = jd.Experiment(
      ...     algorithm=jd.all_reduce(optax.sgd(0.5)),
      ...     task=jd.tasks.digits(4),
      ...     steps=200,
      ...     workers=4,
      ...     privacy=jd.DPSGD(epsilon=3.0, delta=1e-5, clip_norm=1.0, ledger="digits.ledger"),
      ... )
    """

    epsilon: float
    delta: float
    clip_norm: float | None = None
    ledger: str | os.PathLike[str] | None = None
    total_epsilon: float | None = None

    def __post_init__(self) -> None:
        self._check_range("epsilon", *EPSILONS, example=3)
        self._check_range("delta", *DELTAS, example=1e-5)
        if self.clip_norm is not None:
            self._check_range("clip_norm", 1e-9, 1e9, example=1)
        if self.total_epsilon is not None:
            self._check_range(
                "total_epsilon", self.epsilon, EPSILONS[1], example=math.ceil(self.epsilon)
            )

        is_path = isinstance(self.ledger, str | os.PathLike) and "://" not in str(self.ledger)
        if self.ledger is not None and not (is_path and str(self.ledger)):
            raise Refused(
                f"ledger={self.ledger!r}: expected a file on a disk of this site; write "
                'ledger="patients.ledger"'
            )

    @property
    def has_ledger(self) -> bool:
        """Whether a file counts all trainings."""
        return self.ledger not in (None, NO_LEDGER)

    def _check_range(self, name: str, least: float, most: float, *, example: float) -> None:
        value = getattr(self, name)
        is_number = isinstance(value, numbers.Real) and not isinstance(value, bool)
        if not (is_number and least <= float(value) <= most):
            raise Refused(
                f"{name}={value!r}: expected a number from {least:g} to {most:g}; write {name}={example:g}"
            )
        object.__setattr__(self, name, float(value))  # The dataclass is frozen.
