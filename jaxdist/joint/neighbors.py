"""The gossip weights with which a site averages its neighbors at an outer step; see `Joint.topology`."""

import numpy as np

from jaxdist.joint.settings import Joint

ROUNDING = 1e-9  # A smaller weight counts as zero, and its message is not read.


def weights(joint: Joint, round: int, *, last: int) -> dict[int, float]:
    """The weights of the sites that count for this one, if all take part.

    Args:
      joint: the settings, with the topology and the number of this site.
      round: the number of the round, from 1.
      last: the last round of the training. In it all sites count, so that they end with one model.

    Example:
      >>> import jaxdist as jd
      >>> joint = jd.Joint("memory://x", job=0, jobs=4, topology=jd.topology.ring(4))
      >>> {job: round(weight, 2) for job, weight in weights(joint, 1, last=9).items()}
      {0: 0.33, 1: 0.33, 3: 0.33}
      >>> weights(joint, 9, last=9)
      {0: 1.0, 1: 1.0, 2: 1.0, 3: 1.0}
    """
    if joint.topology is None or round == last:
        return dict.fromkeys(range(joint.jobs), 1.0)
    row = joint.topology.matrix(round - 1)[joint.job]
    return {int(job): float(row[job]) for job in np.flatnonzero(row)}


def weights_of_members(
    joint: Joint, round: int, members: list[int], *, last: int
) -> dict[int, float]:
    """The weights of the sites that took part in a round; divide by their sum.

    The weights preserve the mean over the sites that took part. In an undirected graph, this site keeps the
    weight of a neighbor that dropped out. In a directed graph, the receivers of a missing site receive from
    its senders instead. If this site itself was missing or late, only its neighbors count, or all members if
    none of them took part.

    Example:
      >>> import jaxdist as jd
      >>> joint = jd.Joint("memory://x", job=0, jobs=4, topology=jd.topology.ring(4))
      >>> {job: round(weight, 2) for job, weight in weights_of_members(joint, 1, [0, 2, 3], last=9).items()}
      {0: 0.67, 3: 0.33}
      >>> weights_of_members(joint, 1, [2], last=9)
      {2: 1.0}
    """
    if joint.topology is None or round == last or joint.job not in members:
        every = weights(joint, round, last=last)
        present = {job: weight for job, weight in every.items() if job in members}
        return present or dict.fromkeys(members, 1.0)
    row = _without_absent(joint.topology.matrix(round - 1), members)[members.index(joint.job)]
    return {
        job: float(weight) for job, weight in zip(members, row, strict=True) if weight > ROUNDING
    }


def _without_absent(matrix: np.ndarray, members: list[int]) -> np.ndarray:
    """The doubly stochastic matrix of the members of a round.

    >>> _without_absent(np.array([[0.5, 0.5, 0], [0, 0.5, 0.5], [0.5, 0, 0.5]]), [0, 2])
    array([[0.5, 0.5],
           [0.5, 0.5]])
    """
    absent = [job for job in range(len(matrix)) if job not in members]
    left = matrix[members][:, members]
    if np.allclose(matrix, matrix.T):
        return left + np.diag(1 - left.sum(1))
    # This is the stochastic complement: weight that goes to missing sites comes out where they would have
    # sent it, after any number of hops among them. The pseudoinverse handles missing sites that receive only
    # from each other.
    among = np.linalg.pinv((np.eye(len(matrix)) - matrix)[absent][:, absent])
    return left + matrix[members][:, absent] @ among @ matrix[absent][:, members]


def readers(joint: Joint) -> list[int]:
    """The sites that read the messages of this one before the last round.

    Example:
      >>> import jaxdist as jd
      >>> exponential = jd.topology.exponential(8)
      >>> readers(jd.Joint("memory://x", job=0, jobs=8, topology=exponential))
      [0, 1, 2, 4]
    """
    if joint.topology is None:
        return [*range(joint.jobs)]
    columns = [joint.topology.matrix(step)[:, joint.job] for step in range(joint.topology.period)]
    return [int(job) for job in np.flatnonzero(np.any(columns, axis=0))]
