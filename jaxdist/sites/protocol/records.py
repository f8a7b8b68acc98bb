"""What sites tell each other besides arrays. These fields are all that the protocol writes."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

# The site that wrote a message, and its round.
MessageId = tuple[int, int]


class Header(NamedTuple):
    """The header of a message or a snapshot. Snapshots and early releases set only some of its fields.

    Attributes:
      version: the version of the outer parameters that the message starts from, or that the snapshot holds.
      saved: the round from which the site would resume after a kill. It may still need the messages since
        then.
      step: the step at which the site has sent the message.
      steps: the local steps that the site has taken since it adopted these outer parameters.
      examples: the examples in these steps.
      size_bytes: the size of the arrays.
      waited_seconds: how long the site waited for the others at the previous outer step.
      time: seconds since the epoch, by the clock of the site. It is only shown to users.
      token: a random name of these arrays, which their files have too.
      weight: the weight that the site declares; 0 if it declares none.
      evaluate_every: the intervals in steps at which the site wants to evaluate together with the others.
      parts: the parts of a snapshot that this site has stored; empty for a whole one.
      signature: the site's signature of the round, the token and the steps, followed by its signed
        attestation; empty if the sites do not sign.
    """

    version: str = ""
    saved: int = 0
    step: int = 0
    steps: int = 0
    examples: int = 0
    size_bytes: int = 0
    waited_seconds: float = 0.0
    time: float = 0.0
    token: str = ""
    weight: float = 0.0
    evaluate_every: Sequence[int] = ()
    parts: Sequence[int] = ()
    signature: str = ""


class CountedUpdate(NamedTuple):
    """A message that counts in a round.

    Attributes:
      site: the site that wrote it.
      number: the round for which it was written, which is an earlier one if it is late.
      weight: its weight in the mean, which is divided by the sum of the weights.
      steps: the local steps of the message.
      token: the token of the message, by which a reader knows that it has not been rewritten; empty if
        unknown.
      signature: that of the message, which outlasts it here.
    """

    site: int
    number: int
    step: int
    weight: float
    steps: int = 0
    token: str = ""
    signature: str = ""

    @property
    def message_id(self) -> MessageId:
        """The site and the round of the message."""
        return self.site, self.number


class Totals(NamedTuple):
    """What a site has contributed to a training so far.

    Attributes:
      rounds: the rounds in which it has counted.
      updates: the updates that have counted.
      late: the updates that have counted in a later round than their own.
      ignored: updates that were invalid, or started from another model.
      steps: the local steps of the updates that have counted.
      examples: the examples in these steps.
      work: the sum of `weights.compute_claim` over these updates.
      claims: the same sum, with each update divided by 1 + its delay in rounds.
      weight: the sum of its shares in the means, which add up to 1 in each round.
    """

    rounds: int = 0
    updates: int = 0
    late: int = 0
    ignored: int = 0
    steps: int = 0
    examples: int = 0
    work: float = 0.0
    claims: float = 0.0
    weight: float = 0.0


class Round(NamedTuple):
    """The record of a round. The first site that creates it has decided the round for all.

    Attributes:
      sites: the sites whose message for this round counts.
      before: the version of the outer parameters that the round starts from; empty if unknown.
      version: the version after the round, a random name.
      absent: the sites that asked to be waited for but did not arrive. They need a snapshot.
      deliveries: the messages that count, including late ones, in the order in which they are summed.
      counted: for each site, the newest round whose message can no longer count, among the rounds of this
        fragment; empty in lockstep.
      step: the furthest step of any site.
      time: when it was decided, in seconds since the epoch. It is only shown to users.
      by: the site that decided the round; -1 if unknown.
      ignored: the messages that do not count.
      totals: those of each site, with this round; empty if unknown.
      summed: the number of rounds that the totals cover.
      sketch: a sketch of the outer parameters after the round (see `distance`); empty if unknown.
      evaluators: the sites that evaluate these parameters. If there are any, all wait for the result.
      attempt: the number of the plan whose slices are the mean; 0 without slices.
      earlier_sketch: an earlier round and its sketch, in some of the rounds that are decided in the
        background, where no outer step can be computed.
      is_void: whether the round has no outer step, because fewer than `min_sites` messages have local steps.
        The sites keep their progress for the fragment's next round.
      last_step: the step at which the training is planned to end; 0 if unknown. It is only shown to users.
      is_opening: whether the record stands for all rounds of an earlier training, which this one continues.
        No message counts in it, and `sites` are those for which the next round waits.
    """

    sites: list[int]
    before: str = ""
    version: str = ""
    absent: Sequence[int] = ()
    deliveries: Sequence[CountedUpdate] = ()
    counted: Sequence[int] = ()
    step: int = 0
    time: float = 0.0
    by: int = -1
    ignored: Sequence[MessageId] = ()
    totals: Sequence[Totals] = ()
    summed: int = 0
    sketch: Sequence[float] = ()
    evaluators: Sequence[int] = ()
    attempt: int = 0
    earlier_sketch: Sequence[Any] = ()
    is_void: bool = False
    last_step: int = 0
    is_opening: bool = False

    def members(self) -> set[int]:
        """The sites that count, in time or late."""
        return {*self.sites, *(x.site for x in self.deliveries)}

    def ignored_sites(self) -> set[int]:
        """The sites that have an ignored message."""
        return {site for site, _ in self.ignored}


# Stands for a round that is so old that its record was removed.
FORGOTTEN = Round([])


class Report(NamedTuple):
    """What a site tells the others about its evaluation after a round.

    Attributes:
      sums: the sums and counts of each evaluation that the site shares.
      votes: for "stop" and "best", what the site's own metrics say, if it has the criterion and its metric.
        None means that it has no earlier value to compare with. A "veto" rules out a new best model.
      changed_at: the step after which the site has changed its evaluations; earlier metrics no longer count.
    """

    sums: Mapping[str, Any] = {}
    votes: Mapping[str, bool | None] = {}
    changed_at: int = 0


class EvaluationResult(NamedTuple):
    """What follows from the reports after a round. The first site that creates it has decided for all.

    Attributes:
      step: the step after the round.
      metrics: the pooled metrics, by `NAME/METRIC`.
      sites: the sites whose sums were pooled, by the name of the evaluation.
      stop: whether the training ends here.
      best: the step of the best model so far; 0 if none has been chosen.
      sums: if this is that model, each site's sums for the metric that has chosen it.
      steps: the length of the training. If it is extended, a stop no longer holds.
    """

    step: int
    metrics: Mapping[str, float] = {}
    sites: Mapping[str, list[int]] = {}
    stop: bool = False
    best: int = 0
    sums: Mapping[str, Any] = {}
    steps: int = 0


def names_match(name: str, other: str) -> bool:
    """Whether two versions or tokens may be the same; an unknown one may be any."""
    return name == other or not (name and other)


def distance(sketch: Sequence[float], other: Sequence[float]) -> float:
    """How far two models are apart, in multiples of what rounding explains; 0 if a sketch is unknown.

    A sketch has its tolerance, and then some projections of the parameters.

    >>> distance([0.5, 3.0, 4.0], [0.5, 3.0, 6.0]), distance([0.5, 3.0, 4.0], [])
    (4.0, 0.0)
    """
    if not (sketch and other):
        return 0.0
    difference = max(abs(a - b) for a, b in zip(sketch[1:], other[1:], strict=True))
    return difference / max(min(sketch[0], other[0]), 1e-12)
