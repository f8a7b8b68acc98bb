"""Where a job is between its outer steps, as its checkpoints store it."""

from collections.abc import Mapping
from typing import Any, NamedTuple

# In the `extra` of a checkpoint: the fields of `Position`.
OUTER_DUE, OUTER_VERSION, OUTER_ROUND = "outer_due", "outer_version", "outer_round"


class Position(NamedTuple):
    """Where a run is between the outer steps that it takes with other jobs.

    Attributes:
      is_due: whether the outer step at its step is still to be taken.
      version: of its outer parameters, see `jaxdist.joint.rounds.Round`; empty: unknown.
      round: the rounds that it has taken, and the step at which it began the next; empty: not stored.
    """

    is_due: bool = False
    version: str = ""
    round: tuple[int, ...] = ()

    def as_extra(self) -> dict[str, Any]:
        """What a checkpoint stores of it."""
        fields = {OUTER_DUE: self.is_due, OUTER_VERSION: self.version, OUTER_ROUND: [*self.round]}
        return {name: value for name, value in fields.items() if value}

    def with_round(self, step: int, period: int) -> "Position":
        """The same with its round; if none is stored, that of rounds of a period at this step."""
        taken = step // period - self.is_due
        return self._replace(round=self.round or (taken, taken * period))


ALONE = Position()


def position_in(extra: Mapping[str, Any]) -> Position:
    """The position that a checkpoint has stored."""
    is_due, version = extra.get(OUTER_DUE, False) is True, extra.get(OUTER_VERSION, "")
    return Position(is_due, version, tuple(extra.get(OUTER_ROUND, ())))
