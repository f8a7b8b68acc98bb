"""One way in which an experiment differs from the run in a folder."""

import enum
from typing import Any, NamedTuple


class Kind(enum.Enum):
    """What a difference means for the result. Each kind is a row of the table in `decision.py`."""

    MONITORING = enum.auto()  # What is saved, shown or logged.
    EXECUTION = enum.auto()  # How the same result is computed.
    LENGTH = enum.auto()
    UNCOMPARED = enum.auto()  # Something that the comparison has not covered.
    LOSS_METRICS = enum.auto()  # What the loss reports beside its value.
    SOURCE = enum.auto()  # An `--init-from` that comes too late to have an effect.
    SCHEDULE = enum.auto()  # Whatever has changed along with the length.
    EVALUATION_BATCHES = enum.auto()  # Evaluations that have another batch size.
    EVALUATION = enum.auto()
    ADJUSTABLE = enum.auto()  # A setting that affects the result, and may change during a run.
    RESULT = enum.auto()
    AGREEMENT = enum.auto()  # A result on which a privacy guarantee or other sites rely.
    TOO_SHORT = enum.auto()  # A length that the run cannot take any more.


class Origin(enum.Enum):
    """Where a difference comes from."""

    DECLARED = enum.auto()  # An option, an edit of a config, or a field of a script's experiment.
    UNRECORDED = enum.auto()  # The code of a script, an environment variable or a large file.
    MACHINE = enum.auto()  # Other versions or chips, or randomness without a seed.


class Difference(NamedTuple):
    """A field, an option or a part of the fingerprint that differs from the record.

    Attributes:
      name: the name under which it is recorded.
      kind: what it means for the result.
      description: a phrase for the user, which no decision reads.
      origin: where it comes from.
      is_certain: False if rounding, tracing or a missing seed may explain it.
      old: the recorded value of a field or an option.
      new: its present value.
      option: the option that has these values, if there is one.
    """

    name: str
    kind: Kind
    description: str
    origin: Origin = Origin.DECLARED
    is_certain: bool = True
    old: Any = None
    new: Any = None
    option: str = ""

    @property
    def is_harmless(self) -> bool:
        """Whether the run still ends as an uninterrupted run of the experiment does."""
        return self.kind in (Kind.MONITORING, Kind.EXECUTION, Kind.LENGTH)

    @property
    def changes_result(self) -> bool:
        """Whether the model or its evaluations are known to be affected."""
        is_remark = self.kind in (Kind.UNCOMPARED, Kind.LOSS_METRICS, Kind.SOURCE)
        return self.is_certain and not self.is_harmless and not is_remark

    @property
    def is_of_evaluations(self) -> bool:
        """Whether it is a part of the fingerprint that describes the evaluations."""
        return self.name.startswith(("evaluation", "all_evaluation"))
