"""What each site has contributed to a training so far. Every round carries these sums forward."""

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from jaxdist.joint.message_metadata import Metadata


class Totals(NamedTuple):
    """The contribution of a site.

    Attributes:
      rounds: the rounds in which it has counted.
      updates: the updates that have counted.
      late: the updates that have counted in a later round than their own.
      ignored: updates that were invalid, or started from another model.
      steps: the local steps of the updates that have counted.
      examples: the examples in these steps.
      work: the sum of `work_of` over these updates.
      claims: the same sum, with each update divided by 1 + its delay in rounds.
      weight: the sum of its weights in the means, which add up to 1 in each round.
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


class Update(NamedTuple):
    """A message that counts in a round, `delay` rounds after its own, with a `weight` in the mean."""

    job: int
    stamp: Metadata
    delay: int
    weight: float


def work_of(stamp: Metadata) -> float:
    """The unnormalized weight of an update that is on time: examples^2 / steps.

    >>> work_of(Metadata(steps=10, examples=320)), work_of(Metadata())
    (10240.0, 0.0)
    """
    return stamp.examples**2 / max(stamp.steps, 1)


def from_json(stored: Sequence[Any], jobs: int) -> list[Totals]:
    """Parses the totals of all sites; zeros if the round has none, as in earlier releases."""
    return [Totals(*x[: len(Totals._fields)]) for x in stored] or [Totals()] * jobs


def after_round(
    before: Sequence[Totals], updates: Iterable[Update], ignored: Iterable[int]
) -> list[Totals]:
    """The totals after a round; `ignored` has the site of each message that was left out."""
    sums, counting = [*before], set()
    for job, stamp, delay, weight in (x for x in updates if x.stamp.steps):
        work = work_of(stamp)
        more = Totals(job not in counting, 1, delay > 0, 0, stamp.steps, stamp.examples)
        more = more._replace(work=work, claims=work / (1 + delay), weight=weight)
        sums[job] = Totals._make(a + b for a, b in zip(sums[job], more, strict=True))
        counting.add(job)
    for job in ignored:
        sums[job] = sums[job]._replace(ignored=sums[job].ignored + 1)
    return sums


def shares(now: Sequence[Totals], job: int, since: Sequence[Totals] = ()) -> tuple[float, float]:
    """A site's share of the weight and of the work, in the whole training or since earlier totals.

    >>> shares([Totals(work=3.0, weight=0.9), Totals(work=1.0, weight=0.1)], 1)
    (0.1, 0.25)
    """
    pairs = [*zip(now, since or [Totals()] * len(now), strict=True)]
    weights, work = [a.weight - b.weight for a, b in pairs], [a.work - b.work for a, b in pairs]
    return weights[job] / (sum(weights) or 1.0), work[job] / (sum(work) or 1.0)
