"""When a quorum decides a round, and what counts in it."""

import jax.numpy as jnp
import pytest

import jaxdist as jd
from jaxdist.joint import messages, quorum, rounds
from jaxdist.joint.rounds import Round
from jaxdist.joint.stamps import Stamp


def deliver(root, job, number, *, steps=10, batch=1, version=""):
    stamp = Stamp(version, step=steps, steps=steps, examples=batch * steps)
    messages.write(root, job, number, messages.ready({"mean": jnp.zeros(1)}, stamp))


def looking(root, number, *seconds, version="", **options):
    """The results of looks at these seconds after the first job has delivered."""
    joint, clock = jd.Joint(root, job=0, jobs=3, **options), iter([0.0, *seconds]).__next__
    look = quorum.deciding(root, number, joint, version=version, clock=clock)
    return (look() for _ in seconds)


@pytest.mark.medium
def test_a_quorum_gives_a_grace_and_waits_once_for_a_job_that_is_gone(tmp_path):
    options = {"quorum": 2, "round_seconds": 100.0}
    deliver(tmp_path, 0, 1)
    looks = looking(tmp_path, 1, 50, 60, 64, 66, **options)
    assert next(looks) is None
    deliver(tmp_path, 1, 1, steps=5, batch=2)
    assert [next(looks), next(looks)] == [None, None]
    assert [(x.job, x.weight) for x in next(looks).delivered()] == [(0, 1 / 3), (1, 2 / 3)]
    deliver(tmp_path, 0, 2)
    assert [x and x.jobs for x in looking(tmp_path, 2, 599, 600, **options)] == [None, [0]]
    deliver(tmp_path, 0, 3)
    assert next(looking(tmp_path, 3, 0, **options)).jobs == [0]


@pytest.mark.medium
def test_a_late_message_counts_once_unless_it_is_of_another_model(tmp_path):
    rounds.decide(tmp_path, 1, Round([0], "a", "b", counted=[1, 0, 0]))
    deliver(tmp_path, 1, 1, version="a")
    deliver(tmp_path, 2, 1, version="other")
    deliver(tmp_path, 0, 2, version="b")
    chosen = next(looking(tmp_path, 2, 0, version="b", quorum=1))
    assert [(x.job, x.number, x.weight) for x in chosen.delivered()] == [
        (0, 2, 2 / 3),
        (1, 1, 1 / 3),
    ]
    deliver(tmp_path, 0, 3)
    assert next(looking(tmp_path, 3, 0, quorum=1)).members() == {0}


def test_who_wakes_up_after_its_round_was_removed_decides_nothing(tmp_path):
    rounds.decide(tmp_path, 90, Round([1]))
    assert next(looking(tmp_path, 7, 0, quorum=1)).jobs == []
    assert rounds.decided(tmp_path) == [90]
