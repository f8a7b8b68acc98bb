"""The messages that a site averages in a round: all that count, or those of its neighbors."""

from collections.abc import Mapping

import numpy as np

from jaxdist.sites.protocol.config import ProtocolConfig
from jaxdist.sites.protocol.records import CountedUpdate, Round

ROUNDING = 1e-9  # A smaller weight counts as zero, and its message is not read.


def select_updates(config: ProtocolConfig, number: int, record: Round) -> list[CountedUpdate]:
    """The messages that this site sums in a round, with their weights."""
    if config.topology is not None and config.is_gossip(number, record):
        members = {x.site: x.weight for x in record.deliveries}
        row = compute_mixing_row(config.topology.matrix(number - 1), config.site, members)
        return [x._replace(weight=row[x.site]) for x in record.deliveries if x.site in row]

    # If no site has taken a step, all model deltas are zero, and so is their mean.
    weighted = [x for x in record.deliveries if x.weight]
    return weighted or [x._replace(weight=1.0) for x in record.deliveries]


def compute_mixing_row(
    matrix: np.ndarray, site: int, members: Mapping[int, float]
) -> dict[int, float]:
    """The gossip weights of a site, given the declared weights of the members; divide by their sum.

    They preserve the weighted mean of the members: a site with k times the smallest weight moves 1 / k of
    the way. In an undirected graph, a site keeps the weight of a neighbor that dropped out. In a directed
    graph, the receivers of a missing site receive from its senders instead. If this site itself was missing
    or late, only its neighbors count, or all members if none of them took part.

    >>> ring = np.array([[2, 1, 0, 1], [1, 2, 1, 0], [0, 1, 2, 1], [1, 0, 1, 2]]) / 4
    >>> compute_mixing_row(ring, 0, {0: 1.0, 2: 1.0, 3: 1.0}), compute_mixing_row(ring, 0, {2: 1.0})
    ({0: 0.75, 3: 0.25}, {2: 1.0})
    """
    if site not in members:
        neighbors = {x: weight * float(matrix[site, x]) for x, weight in members.items()}
        return {x: weight for x, weight in neighbors.items() if weight} or {**members}

    index = list(members).index(site)
    step_size = min(members.values()) / members[site]
    row = step_size * _restrict_to_members(matrix, [*members])[index]
    row[index] += 1 - step_size
    return {x: float(weight) for x, weight in zip(members, row, strict=True) if weight > ROUNDING}


def _restrict_to_members(matrix: np.ndarray, members: list[int]) -> np.ndarray:
    """The doubly stochastic matrix of the members of a round.

    >>> _restrict_to_members(np.array([[0.5, 0.5, 0], [0, 0.5, 0.5], [0.5, 0, 0.5]]), [0, 2])
    array([[0.5, 0.5],
           [0.5, 0.5]])
    """
    absent = [site for site in range(len(matrix)) if site not in members]
    submatrix = matrix[members][:, members]
    if np.abs(matrix - matrix.T).max() < 1e-8:
        return submatrix + np.diag(1 - submatrix.sum(1))

    # This is the stochastic complement: weight that goes to missing sites comes out where they would have
    # sent it, after any number of hops among them. The pseudoinverse handles missing sites that receive only
    # from each other.
    hops = np.linalg.pinv((np.eye(len(matrix)) - matrix)[absent][:, absent])
    return submatrix + matrix[members][:, absent] @ hops @ matrix[absent][:, members]


def list_senders(config: ProtocolConfig, number: int) -> list[int]:
    """The other sites whose messages this one will read in a round, if all take part."""
    if config.topology is None:
        return [site for site in range(config.sites) if site != config.site]
    row = config.topology.matrix(number - 1)[config.site]
    return [site for site, weight in enumerate(row) if weight and site != config.site]


def list_readers(config: ProtocolConfig) -> list[int]:
    """The sites that read the messages of this one before the last round.

    >>> import jaxdist as jd
    >>> list_readers(ProtocolConfig(0, 8, 1, 9, topology=jd.topology.exponential(8)))
    [0, 1, 2, 4]
    """
    if config.topology is None:
        return [*range(config.sites)]
    columns = [
        config.topology.matrix(step)[:, config.site] for step in range(config.topology.period)
    ]
    return [int(site) for site in np.flatnonzero(np.any(columns, axis=0))]
