"""The weight of each update in a round, and the totals that every round carries forward."""

from collections import Counter
from collections.abc import Mapping, Sequence

from jaxdist.sites.protocol.config import ProtocolConfig
from jaxdist.sites.protocol.records import Header, MessageId, Totals


def compute_claim(header: Header) -> float:
    """The weight of an update that is on time, among sites that do not wait for each other."""
    if not header.steps:
        return 0.0
    return float(header.weight or header.steps)


def _discount_claim(header: Header, rounds_late: int, fragments: int) -> float:
    """The claim of an update, divided by 1 + the number of turns that its fragment has missed."""
    return compute_claim(header) / (1 + rounds_late // fragments)


def weigh_messages(
    config: ProtocolConfig,
    counting: Mapping[MessageId, Header],
    number: int,
    earlier_totals: Sequence[Totals] = (),
) -> dict[MessageId, float]:
    """The weights of the messages of a round.

    Args:
      counting: the headers of the messages that count.
      number: the number of the round.
      earlier_totals: the totals of the sites, if this is the last round. That round ends early for the
        fastest site, so each site gets the mean weight of its earlier updates instead.

    >>> config = ProtocolConfig(0, 2, 1, 9, quorum=1)
    >>> counting = {(0, 9): Header(steps=1), (1, 9): Header(steps=3)}
    >>> weigh_messages(config, counting, 9)
    {(0, 9): 0.25, (1, 9): 0.75}
    >>> totals = [Totals(updates=8, claims=72.0), Totals(updates=8, claims=24.0)]
    >>> weigh_messages(config, counting, 9, totals)
    {(0, 9): 0.75, (1, 9): 0.25}
    """
    declared = {site: x.weight or 1.0 for (site, _), x in counting.items()}
    if config.is_lockstep:  # Equal weights are exactly 1, so that they add no rounding.
        largest = max(declared.values())
        # A fragment with fewer steps, from a site that has just returned, would shorten the outer step.
        min_steps = 0
        if config.is_streaming:
            steps = sorted(header.steps for header in counting.values())
            min_steps = min(steps[-config.min_sites :])
        return {
            (site, n): declared[site] / largest if header.steps >= min_steps else 0.0
            for (site, n), header in counting.items()
        }

    claims = {
        (site, n): _discount_claim(header, number - n, config.fragments)
        for (site, n), header in counting.items()
    }
    if config.has_votes:
        claims = _scale_claims(
            declared, {message_id: x or 1e-9 for message_id, x in claims.items()}
        )
    elif not any(x.weight for x in counting.values()):
        means = {site: x.claims / x.updates for site, x in enumerate(earlier_totals) if x.updates}
        claims = _scale_claims(means, claims)
    total = sum(claims.values()) or 1.0
    return {message_id: x / total for message_id, x in claims.items()}


def _scale_claims(
    targets: Mapping[int, float], claims: Mapping[MessageId, float]
) -> dict[MessageId, float]:
    """Scales the claims of each site that has a target so that they add up to it."""
    sums = dict.fromkeys((site for site, _ in claims), 0.0)
    for (site, _), x in claims.items():
        sums[site] += x

    scaled = dict(claims)
    for (site, n), x in claims.items():
        if x and site in targets:
            scaled[site, n] = targets[site] * x / sums[site]
    return scaled


def update_totals(
    before: Sequence[Totals],
    counting: Mapping[MessageId, Header],
    weights: Mapping[MessageId, float],
    *,
    ignored: Sequence[MessageId],
    number: int,
    fragments: int,
) -> list[Totals]:
    """The totals of all sites after a round."""
    sums = list(before)
    total_weight = sum(weights.values())
    for (site, n), header in counting.items():
        if header.steps and weights[site, n]:
            old = sums[site]
            sums[site] = Totals(
                rounds=before[site].rounds + 1,
                updates=old.updates + 1,
                late=old.late + 1 if n < number else old.late,
                ignored=old.ignored,
                steps=old.steps + header.steps,
                examples=old.examples + header.examples,
                work=old.work + compute_claim(header),
                claims=old.claims + _discount_claim(header, number - n, fragments),
                weight=old.weight + weights[site, n] / total_weight,
            )
    for site, count in Counter(site for site, _ in ignored).items():
        sums[site] = sums[site]._replace(ignored=sums[site].ignored + count)
    return sums


def normalize(values: Sequence[float]) -> list[float]:
    """Divides numbers by their sum, unless that is zero."""
    total = sum(values) or 1.0
    return [x / total for x in values]
