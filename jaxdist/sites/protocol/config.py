"""The settings that the protocol needs, and the position that a site keeps in its checkpoints."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from jaxdist.sites.protocol.records import Round
from jaxdist.topology import Topology

# Below `min_sites`, sites that are running are waited for at least this long, whatever the deadline.
PATIENCE_SECONDS = 600.0


class ProtocolConfig(NamedTuple):
    """How a site takes part in a training; `jd.Joint` explains the fields that it has too.

    Attributes:
      period: the steps from one round to the next, unless there are `round_seconds`.
      steps: the steps of the whole training.
      weight: the weight that this site declares; 0 if it declares none.
      fewest_sites: the sites that the algorithm needs in a round, whatever `min_sites` is.
      has_votes: whether a robust aggregator gives each site one vote, whatever its steps.
      keeps_outer: whether a site still has the outer parameters of the previous round after its local steps.
      examples: the examples in a step of this site.
      snapshots: rounds from one stored outer state to the next.
      evaluate_every: the intervals at which this site wants to evaluate with the others; empty if never.
      pauses: the shortest and the longest time between two polls.
      folder: the name of the shared folder, for messages.
      fragments: the number of fragments of the model. A round exchanges one, and they take turns.
      delay: the steps for which a message travels in the background.
      slices: the number of slices of a message, each of which one site averages; 0 if all read everything.
      snapshot_parts: the number of parts of a snapshot, which several sites store; 0 if one stores it all.
      saves_outer: whether the checkpoints of this site have the outer state.
      has_statistics: whether messages have batch statistics, which are outdated after a delay.
      has_feedback: whether messages and slices are compressed with error feedback.
      has_budget: whether the local steps of this site spend a privacy budget, and so are never repeated.
      awaits_partner: whether the site takes its first steps only after another one has registered.
      awaits_sites: whether it sends its first update only after `min_sites` sites have registered.
      first_step: the step at which the training continues another; 0 if it continues none.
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
    fragments: int = 1
    delay: int = 0
    slices: int = 0
    snapshot_parts: int = 0
    wait_for_restart: bool = True
    initial_sites: int | None = None
    saves_outer: bool = True
    has_statistics: bool = False
    has_feedback: bool = False
    has_budget: bool = False
    awaits_partner: bool = False
    awaits_sites: bool = False
    first_step: int = 0
    fewest_sites: int = 1

    @property
    def opening_round(self) -> int:
        """The number of the record that stands for an earlier training; 0 if there is none."""
        if not self.first_step:
            return 0
        return max(self.rounds_until(self.first_step), 1)

    @property
    def is_lockstep(self) -> bool:
        """Whether all sites take the same steps in a round, and wait for each other."""
        return self.round_seconds is None and self.quorum in (None, self.sites)

    @property
    def is_streaming(self) -> bool:
        """Whether a site keeps local progress across a round."""
        return self.fragments > 1 or self.delay > 0

    @property
    def repeats_steps(self) -> bool:
        """Whether this site repeats its steps after a kill, while the others wait."""
        return (
            self.is_lockstep and self.wait_for_restart and self.saves_outer and not self.has_budget
        )

    def first_sites(self) -> set[int]:
        """The sites for which the first round waits."""
        return {*range(self.initial_sites or self.sites)}

    def applied_at(self, number: int) -> int:
        """The step at the end of a round that is not timed. No message is sent before the first step.

        >>> config = ProtocolConfig(0, 2, period=5, steps=20, fragments=2, delay=7)
        >>> [config.applied_at(number) for number in range(3)]
        [0, 10, 15]
        """
        if number == 0:
            return 0
        return (number + self.delay // self.period) * self.period

    def is_in_last_tenth(self, number: int) -> bool:
        """Whether a round other than the first is in the last tenth or the last period of the training."""
        if self.round_seconds or number <= self.opening_round + 1:
            return False
        length = max((self.steps - self.first_step) // 10, self.period * self.fragments)
        return self.applied_at(number) > self.steps - length

    def rounds_until(self, step: int) -> int:
        """The number of rounds that end at or before a step, if they are not timed."""
        return max(step // self.period - self.delay // self.period, 0)

    def exchanges_at(self, step: int) -> bool:
        """Whether a message is sent or applied after a step, if rounds are not timed."""
        return step % self.period == 0 or (step + self.delay) % self.period == 0

    def fragment_index(self, number: int) -> int:
        """The fragment that a round exchanges."""
        return (self.applied_at(number) // self.period - 1) % self.fragments

    def count_fragment_steps(self, step: int, rejoined: int) -> int:
        """The steps of a message that is sent at a step. A step is in all fragments, which share it."""
        if not rejoined:
            return self.period
        if step <= rejoined:
            return 0
        share = max((step - rejoined) // self.fragments, 1)
        return min(share, self.period)

    def step_after(self, number: int, record: Round) -> int:
        """The step of the training at the end of a round."""
        if self.round_seconds:
            return record.step
        return max(self.applied_at(number), self.first_step)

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
      rejoined: the step at which the site last took over the model of the others; 0 if it never did.
      is_lost: whether the site has no outer state of any round.
    """

    taken: int = 0
    start: int = 0
    version: str = ""
    is_due: bool = False
    is_stopped_early: bool = False
    best: int = 0
    rejoined: int = 0
    is_lost: bool = False

    @property
    def rounds_reached(self) -> int:
        """The number of rounds whose local steps are done, including one whose outer step is still due."""
        return self.taken + 1 if self.is_due else self.taken


def poll_intervals(shortest: float, longest: float) -> Iterator[float]:
    """Yields the seconds to wait between polls, short ones first."""
    while True:
        yield min(shortest, longest)
        shortest = min(1.2 * shortest, longest)
