"""Sites that average with their neighbors only: the numbers of gossip, whoever is away."""

import itertools

import numpy as np
import optax
import pytest
import runs
from references import inner
from references.absences import gossip_with_absences
from support import joint_jobs
from support.joint_jobs import PERIOD, PROBLEM, returning, stops

import jaxdist as jd
from jaxdist.sites.protocol.gossip import compute_mixing_row

JOBS = 4
# Each round has two pairs, and a round without the partner changes nothing.
PAIRS = jd.topology.one_peer_hypercube(JOBS)

# Of six sites, those that are there.
MEMBERS = [0, 1, 2, 3, 4, 5], [0, 1, 2, 4, 5], [1, 2, 5], [0, 3], [4]


def rate(t):
    return 0.2 * 0.97**t


def trains(root, topology, *, steps, **given):
    """`trains(...)(number, deadline=..., s6=event)` -> a function that trains; see `test_site_training`."""

    def job(number, *, deadline=60, **events):
        joint = jd.Joint(
            root / "joint",
            site=number,
            sites=JOBS,
            deadline_seconds=deadline,
            min_sites=1,
            topology=topology,
        )
        at = {int(step[1:]): event for step, event in events.items()}
        algorithm = jd.local_sgd(optax.sgd(rate, momentum=0.5), period=PERIOD)
        made = joint_jobs.experiment(algorithm, steps=steps, events=at, joint=joint, **given)
        return lambda: joint_jobs.train(made, root / str(number))

    return job


def expected(members, topology):
    """The parameters of all sites after each round."""
    given = {"inner": inner.momentum(1.0, 0.5), "rate": rate, "period": PERIOD}
    return gossip_with_absences(PROBLEM, members, np.zeros(2), matrix=topology.matrix, **given)


@pytest.mark.slow
@pytest.mark.parametrize(
    "topology",
    [jd.topology.ring(JOBS), pytest.param(PAIRS, marks=pytest.mark.essential)],
    ids=lambda graph: graph.name,
)
def test_training_with_absent_sites_equals_the_reference_recursion(
    tmp_path, x64, standard_promotion, topology
):
    """Rounds 3 and 4 are without site 3, which is stopped and started."""
    root = tmp_path / "joint"
    every = range(JOBS)
    job = trains(tmp_path, topology, steps=6 * PERIOD)

    def others(number):
        """An event that waits until sites 1 and 2 have contributed."""
        return lambda: runs.until(
            lambda: all(joint_jobs.has_message(root, x, number) for x in (1, 2))
        )

    joint_jobs.together(*(job(number, s6=stops) for number in every))
    joint_jobs.together(
        job(0, deadline=0, s8=others(3), s11=others(4), s12=stops),
        job(1, s12=stops),
        job(2, s12=stops),
    )
    back = returning(root, 3, 5)
    joint_jobs.together(
        *(job(number, s12=back, s15=stops) for number in range(3)), job(3, s15=stops)
    )
    last = joint_jobs.together(*map(job, every))
    members = [every, every, range(3), range(3), every, every]
    np.testing.assert_allclose(last, expected(members, topology)[-1], rtol=1e-12)
    np.testing.assert_array_equal(last, [last[0]] * JOBS, "all end with one model")


@pytest.mark.slow
def test_before_the_last_round_each_site_has_a_model_of_its_own(tmp_path, x64, standard_promotion):
    ring = jd.topology.ring(JOBS)
    job = trains(tmp_path, ring, steps=3 * PERIOD)
    joint_jobs.together(*(job(number, s6=stops) for number in range(JOBS)))
    lines = [runs.lines(tmp_path / str(number)) for number in range(JOBS)]
    want = expected([range(JOBS)] * 3, ring)
    assert np.ptp(want[1], axis=0).min() > 1e-3
    read = [line["outer_bytes_read"] for line in lines[0] if "outer_bytes_read" in line]
    assert read == [2 * 2 * 8] * 2, "two neighbors, and two numbers of each"


def test_a_late_site_follows_its_neighbors_or_else_all():
    ring = jd.topology.ring(5).matrix(0)
    assert compute_mixing_row(ring, 0, {1: 1, 2: 1, 4: 1}) == pytest.approx({1: 1 / 3, 4: 1 / 3})
    assert compute_mixing_row(ring, 0, {2: 1, 3: 1}) == {2: 1, 3: 1}


@pytest.mark.parametrize(
    "graph",
    [
        jd.topology.ring(6),
        jd.topology.exponential(6),
        jd.topology.one_peer_exponential(6),
        jd.topology.from_matrix(np.roll(np.eye(6), 1, axis=1) / 2 + np.eye(6) / 2),
    ],
    ids=lambda graph: graph.name,
)
def test_whichever_site_is_absent_the_weighted_mean_of_the_others_stays(graph):
    for step, members, power in itertools.product(range(3), MEMBERS, (0, 1)):
        total = dict.fromkeys(members, 0.0)
        sizes = {x: (1 + x) ** power for x in members}
        for site in members:
            row = compute_mixing_row(graph.matrix(step), site, sizes)
            assert sum(row.values()) == pytest.approx(1)
            for other, weight in row.items():
                total[other] += sizes[site] * weight
        assert total == pytest.approx(sizes)


def test_a_graph_over_which_sites_cannot_average_is_rejected():
    def refused(message, topology, algorithm=None):
        joint = jd.Joint("memory://x", site=0, sites=4, topology=topology)
        optimizer = optax.sgd(0.1)
        with pytest.raises(jd.Refused, match=message):
            joint_jobs.experiment(
                algorithm or jd.local_sgd(optimizer, period=PERIOD), steps=PERIOD, joint=joint
            )

    refused("has 3 nodes and sites=4.*ring\\(4\\)", jd.topology.ring(3))
    refused("needs a topology and was given 'ring'", "ring")
    diloco = jd.diloco(optax.sgd(0.1), optax.sgd(0.7), period=PERIOD)
    refused("averages parameters; write jd.local_sgd", jd.topology.ring(4), diloco)
    gossip = jd.gossip(optax.sgd(0.1), jd.topology.ring(4))
    refused("sites gossip by jd.local_sgd and jd.Joint", None, gossip)
