"""Where a job is between its outer steps, as its checkpoints store it."""

from collections.abc import Mapping
from typing import Any, NamedTuple

# In the `extra` of a checkpoint: the fields of `Position`.
OUTER_DUE, OUTER_VERSION = "outer_due", "outer_version"


class Position(NamedTuple):
    """Where a run is between the outer steps that it takes with other jobs.

    Attributes:
      is_due: whether the outer step at its step is still to be taken.
      version: of its outer parameters, see `jaxdist.joint.rounds.Round`; empty: unknown.
    """

    is_due: bool = False
    version: str = ""

    def as_extra(self) -> dict[str, Any]:
        """What a checkpoint stores of it."""
        due = {OUTER_DUE: True} if self.is_due else {}
        return due | ({OUTER_VERSION: self.version} if self.version else {})


ALONE = Position()


def position_in(extra: Mapping[str, Any]) -> Position:
    """The position that a checkpoint has stored."""
    return Position(extra.get(OUTER_DUE, False) is True, extra.get(OUTER_VERSION, ""))
