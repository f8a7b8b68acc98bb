"""The round that a site is in, as its checkpoints store it."""

from collections.abc import Mapping
from typing import Any, NamedTuple

# The keys under which the `extra` of a checkpoint stores these fields.
OUTER_DUE, OUTER_VERSION, OUTER_ROUND = "outer_due", "outer_version", "outer_round"


class RoundState(NamedTuple):
    """The progress of a site through the rounds.

    Attributes:
      is_due: whether the outer step at the current step is still to be taken.
      version: the version of the outer parameters (see `jaxdist.joint.rounds.Round`); empty if unknown.
      round: the number of rounds taken, and the step at which the next one began; empty if the checkpoint
        lacks them.
    """

    is_due: bool = False
    version: str = ""
    round: tuple[int, ...] = ()

    def as_extra(self) -> dict[str, Any]:
        """The fields as a checkpoint stores them."""
        fields = {OUTER_DUE: self.is_due, OUTER_VERSION: self.version, OUTER_ROUND: [*self.round]}
        return {name: value for name, value in fields.items() if value}

    def with_round(self, step: int, period: int) -> "RoundState":
        """Fills in a missing `round`, on the assumption that every round has `period` steps."""
        taken = step // period - self.is_due
        return self._replace(round=self.round or (taken, taken * period))


ALONE = RoundState()


def round_state_in(extra: Mapping[str, Any]) -> RoundState:
    """Reads the fields from the `extra` of a checkpoint."""
    is_due, version = extra.get(OUTER_DUE, False) is True, extra.get(OUTER_VERSION, "")
    return RoundState(is_due, version, tuple(extra.get(OUTER_ROUND, ())))
