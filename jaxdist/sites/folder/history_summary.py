"""Adds up the verified records of a training: what each site has contributed, and who vouches for that."""

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from jaxdist.sites.folder.attestations import hash_record, read_attestation
from jaxdist.sites.folder.declarations import Guarantee
from jaxdist.sites.protocol.records import Round


@dataclass
class Contribution:
    """The updates of one site.

    Attributes:
      weight: the sum of their shares in the means.
      guarantees: those that they declare, where None stands for no differential privacy.
      is_unattested: whether one has no attestation.
    """

    rounds: int = 0
    steps: int = 0
    weight: float = 0.0
    guarantees: set[Guarantee | None] = field(default_factory=set)
    is_unattested: bool = False


@dataclass
class HistorySummary:
    """All rounds of a training.

    Attributes:
      hash: the hash of all records, which is equal at all sites that have reached the same round.
      unconfirmed: the rounds whose records fewer than two sites have attested. The last one is among them.
      first_step: the step at which the training continues another; 0 if it continues none.
      step: the step of the newest record.
      last_step: the step at which the training is planned to end.
    """

    sites: list[Contribution]
    hash: str = ""
    rounds: int = 0
    unconfirmed: int = 0
    first_step: int = 0
    step: int = 0
    last_step: int = 0


def summarize(records: Iterable[Round], sites: int) -> HistorySummary:
    """Summarizes the result of `round_history.verify_records`."""
    history = HistorySummary([Contribution() for _ in range(sites)])
    digest = hashlib.sha256()
    links = {}
    for record in records:
        record_hash = hash_record(record)
        digest.update(record_hash.encode())
        history.step = record.step
        history.last_step = record.last_step
        if record.is_opening:
            history.first_step = record.step
            continue
        history.rounds += 1
        _add_work(history, record)
        links[record_hash] = _add_attestations(history, record)

    history.hash = digest.hexdigest()
    history.unconfirmed = _count_unconfirmed(links)
    return history


def _add_work(history: HistorySummary, record: Round) -> None:
    updates = [update for update in record.deliveries if update.weight]
    round_weight = sum(update.weight for update in updates)
    for site in {update.site for update in updates}:
        history.sites[site].rounds += 1
    for update in updates:
        history.sites[update.site].steps += update.steps
        history.sites[update.site].weight += update.weight / round_weight


def _add_attestations(history: HistorySummary, record: Round) -> dict[str, set[int]]:
    """Notes the guarantees, and returns the sites that attest each earlier hash."""
    witnesses = defaultdict(set)
    for update in record.deliveries:
        attestation = read_attestation(update)
        if attestation is None:
            history.sites[update.site].is_unattested = True
        else:
            history.sites[update.site].guarantees.add(attestation.guarantee)
            witnesses[attestation.previous].add(update.site)
    return witnesses


def _count_unconfirmed(links: Mapping[str, Mapping[str, set[int]]]) -> int:
    """Whoever attests a record also attests the earlier ones whose hashes it has.

    >>> _count_unconfirmed({"a": {}, "b": {"a": {0}}, "c": {"b": {0, 1}}, "d": {"c": {0}}})
    2
    """
    witnesses = defaultdict(set)
    for record_hash in reversed(list(links)):
        for earlier, sites in links[record_hash].items():
            witnesses[earlier] |= sites | witnesses[record_hash]
    return sum(len(witnesses[record_hash]) < 2 for record_hash in links)
