"""One way in which an experiment differs from the run in a folder."""

import enum
from typing import Any, NamedTuple


class Kind(enum.Enum):
    """What a difference means for the result. Each kind is a row of the table in `decision.py`."""

    MONITORING = enum.auto()  # What is saved, shown or logged.
    EXECUTION = enum.auto()  # How the same result is computed.
    LENGTH = enum.auto()
    UNCOMPARED = enum.auto()  # Something that the comparison has not covered.
    SOURCE = enum.auto()  # An `--init-from` that comes too late to have an effect.
    EVALUATION = enum.auto()
    STEERING = (
        enum.auto()
    )  # Evaluations that stop the run, lower its rate, or choose its best model.
    RESULT = enum.auto()
    AGREEMENT = enum.auto()  # A result on which a privacy guarantee or other sites rely.
    TOO_SHORT = enum.auto()  # A length that the run cannot take any more.


class Difference(NamedTuple):
    """A field, an option or a part of the fingerprint that differs from the record.

    Attributes:
      name: the name under which it is recorded.
      kind: what it means for the result.
      description: a phrase for the user, which no decision reads.
      is_certain: False for a *doubt*, which rounding or an upgrade may explain; see `doubts.py`.
      old: the recorded value of a field or an option.
      new: its present value.
      option: the option that has these values, if there is one.
    """

    name: str
    kind: Kind
    description: str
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
        """Whether the model or its evaluations may be affected."""
        return not self.is_harmless and self.kind not in (Kind.UNCOMPARED, Kind.SOURCE)

    @property
    def is_of_evaluations(self) -> bool:
        """Whether it is a part of the fingerprint that describes the evaluations."""
        return self.name.startswith(("evaluation", "all_evaluation"))
