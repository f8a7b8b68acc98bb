"""The settings that the protocol needs, and the position that a site keeps in its checkpoints."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from jaxdist.joint.protocol.records import Round
from jaxdist.topology import Topology


class Rules(NamedTuple):
    """How a site takes part in a training; `jd.Joint` explains the fields that it has too.

    Attributes:
      period: the steps of a round, unless there are `round_seconds`.
      steps: the steps of the whole training.
      weight: the weight that this site declares; 0 if it declares none.
      has_votes: whether a robust aggregator gives each site one vote, whatever its steps.
      keeps_outer: whether a site still has the outer parameters of the previous round after its local steps.
      examples: the examples in a step of this site.
      snapshots: rounds from one stored outer state to the next.
      evaluate_every: the intervals at which this site wants to evaluate with the others; empty if never.
      pauses: the shortest and the longest time between two polls.
      folder: the name of the shared folder, for messages.
    """

    site: int
    sites: int
    period: int
    steps: int
    deadline_seconds: float = 600.0
    quorum: int | None = None
    round_seconds: float | None = None
    topology: Topology | None = None
    min_sites: int = 1
    weight: float = 0.0
    has_votes: bool = False
    keeps_outer: bool = True
    examples: int = 1
    snapshots: int = 8
    evaluate_every: Sequence[int] = ()
    pauses: tuple[float, float] = (0.02, 1.0)
    folder: str = "the shared folder"

    @property
    def is_lockstep(self) -> bool:
        """Whether all sites take the same steps in a round, and wait for each other."""
        return self.round_seconds is None and self.quorum in (None, self.sites)

    def step_after(self, number: int, record: Round) -> int:
        """The step of the training at the end of a round."""
        return record.step if self.round_seconds else number * self.period

    def is_last(self, number: int, record: Round) -> bool:
        """Whether a round reaches the last step."""
        return self.step_after(number, record) >= self.steps

    def is_gossip(self, number: int, record: Round) -> bool:
        """Whether each site averages only its neighbors, which it does unless the training may end here."""
        return not (self.topology is None or self.is_last(number, record) or record.evaluators)


class Position(NamedTuple):
    """The progress of a site through the rounds.

    Attributes:
      taken: the number of rounds taken.
      start: the step at which the next round began.
      version: the version of the outer parameters; empty if unknown.
      is_due: whether the outer step at the current step is still to be taken.
      is_stopped_early: whether the sites have decided to end the training here.
      best: the step of the best model so far; 0 if there is none.
    """

    taken: int = 0
    start: int = 0
    version: str = ""
    is_due: bool = False
    is_stopped_early: bool = False
    best: int = 0


def poll_intervals(shortest: float, longest: float) -> Iterator[float]:
    """Yields the seconds to wait between polls, short ones first."""
    while True:
        yield min(shortest, longest)
        shortest = min(1.2 * shortest, longest)
