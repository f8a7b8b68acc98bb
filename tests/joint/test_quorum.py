"""When a quorum decides a round, and what counts in it. The clock is a list of seconds."""

import pytest

import jaxdist as jd
from jaxdist.joint import message_metadata, presence, quorum, rounds, totals
from jaxdist.joint.message_metadata import Metadata
from jaxdist.joint.rounds import Round
from jaxdist.joint.shared_folder import Shared
from jaxdist.run.joint.site_share import SiteShare
from jaxdist.storage import file_lock, lease, paths

STEPS = 1000


@pytest.fixture
def shared(tmp_path):
    return Shared(tmp_path)


def stamp_of(*, steps=10, batch=1, version="", step=10):
    return Metadata(version, step=step, steps=steps, examples=batch * steps)


def deliver(shared, job, number, **fields):
    message_metadata.write_head(
        shared,
        message_metadata.message_folder(job),
        number,
        message_metadata.Head(stamp_of(**fields), []),
    )


def looking(shared, number, *seconds, mine=(), due=0.0, log=print, unreadable=(), **options):
    """The results of looks of site 0 at these seconds after it has delivered."""
    joint, now = jd.Joint(shared.root, job=0, **{"jobs": 3, **options}), 0.0
    given = {"stamp": stamp_of(**dict(mine)), "steps": STEPS, "due": due, "log": log}
    waiting = quorum.Quorum(shared, number, joint, clock=lambda: now, **given)
    for second in seconds:
        now, look = second, None
        for place in (None, *unreadable):
            if place in waiting.inbox.valid:
                waiting.inbox.reject(*place, "it is damaged")
            look = waiting.look()
        yield look and (
            look.round if look.is_decided else rounds.conclude(shared, number, look.round)
        )


def weights(chosen):
    return {(x.job, x.number): pytest.approx(x.weight) for x in chosen.delivered()}


def running(shared, job):
    folder = presence.lock_folder(shared.root, job)
    return file_lock.held(folder / lease.LOCK, of=folder)


def test_a_quorum_gives_a_grace_and_waits_once_for_a_site_that_is_gone(shared):
    options = {"quorum": 2, "round_seconds": 100.0}
    looks = looking(shared, 1, 50, 60, 64, 66, **options)
    assert next(looks) is None
    deliver(shared, 1, 1, steps=5, batch=2)
    assert [next(looks), next(looks)] == [None, None]
    assert weights(next(looks)) == {(0, 1): 1 / 3, (1, 1): 2 / 3}
    assert [x and x.jobs for x in looking(shared, 2, 599, 600, **options)] == [None, [0]]
    assert next(looking(shared, 3, 0, due=50, **options)).jobs == [0]


def test_a_site_that_delivers_early_does_not_end_the_round_for_the_others(shared):
    looks = looking(shared, 1, 0, 30, 34, 35, due=30, jobs=2, quorum=1, round_seconds=100.0)
    assert [x and x.jobs for x in looks] == [None, None, None, [0]]
    deliver(shared, 1, 2)
    assert next(looking(shared, 2, 0, due=30, jobs=2, quorum=1, round_seconds=100.0)).jobs == [0, 1]


def test_a_late_message_counts_once_unless_it_is_of_another_model(shared):
    rounds.decide(shared, 1, Round([0], "a", "b", counted=[1, 0, 0]))
    deliver(shared, 1, 1, version="a", step=30)
    deliver(shared, 2, 1, version="other", step=90)
    chosen = next(looking(shared, 2, 0, mine={"version": "b"}, quorum=1))
    assert weights(chosen) == {(0, 2): 2 / 3, (1, 1): 1 / 3}
    assert chosen.step == 30, "the step of a fast site counts, also if it is late"
    sums = totals.from_json(chosen.totals, 3)
    assert [(x.updates, x.late, x.ignored) for x in sums] == [(1, 0, 0), (1, 1, 0), (0, 0, 1)]
    assert next(looking(shared, 3, 0, quorum=1)).members() == {0}


def test_two_messages_of_a_site_and_invalid_ones_make_no_quorum(shared):
    rounds.decide(shared, 1, Round([0, 2, 3], counted=[1, 0, 1, 1]))
    for job, number in ((1, 1), (1, 2), (2, 2)):
        deliver(shared, job, number)
    lines = []
    looks = looking(shared, 2, 1, 2, jobs=4, quorum=3, unreadable=[(2, 2)], log=lines.append)
    assert next(looks) is None
    deliver(shared, 3, 2)
    chosen = next(looks)
    assert (chosen.jobs, chosen.ignored, chosen.counted) == ([0, 1, 3], [(2, 2)], [2] * 4)
    assert lines == ["the message of site 2 for round 2 is ignored: it is damaged"]


def test_the_last_round_waits_for_running_sites_and_gives_each_its_usual_weight(shared):
    earlier = [totals.Totals(updates=4, claims=claims) for claims in (360.0, 120.0, 120.0)]
    rounds.decide(shared, 4, Round([0], counted=[4, 4, 4], totals=earlier))
    with running(shared, 2):
        pass  # it was killed
    with running(shared, 1):
        looks = looking(shared, 5, 500, 501, mine={"step": STEPS, "steps": 2}, quorum=1)
        assert next(looks) is None
        deliver(shared, 1, 5, steps=30)
        assert weights(next(looks)) == {(0, 5): 0.75, (1, 5): 0.25}


@pytest.mark.parametrize("why", ["frozen", "waits for an outer state"])
def test_the_last_round_ends_without_a_site_that_cannot_deliver(shared, why):
    if why != "frozen":
        rounds.ask(shared, 1, 2)
    with running(shared, 1):
        looks = looking(shared, 1, 599, 600, mine={"step": STEPS}, quorum=1)
        assert [x and x.jobs for x in looks] == [None if why == "frozen" else [0], [0]]


def test_a_lock_in_object_storage_that_is_not_renewed_belongs_to_no_running_site(tmp_path):
    root = paths.folder(f"memory://{tmp_path.name}")
    watch, lock = presence.Presence(root), presence.lock_folder(root, 1) / lease.LOCK
    assert not watch.is_running(1, 0)
    for now, beat, is_running in ((1, 0, True), (30, 1, True), (59, 1, True), (60, 1, False)):
        paths.write(lock, f'{{"beat": {beat}}}')
        assert watch.is_running(1, now) == is_running


@pytest.mark.parametrize("late", [0, 4])
def test_a_site_with_little_weight_is_warned_only_if_it_was_late(late):
    lines, joint = [], jd.Joint("unused", job=0, jobs=2, round_seconds=1)
    sums = [totals.Totals(updates=8, late=late, work=3, weight=1), totals.Totals(work=1, weight=3)]
    share = SiteShare(joint, rounds.Round([]), lines.append)
    share.reach(rounds.Round([0], totals=sums), is_last=False)
    assert ["write round_seconds=4" in line for line in lines] == [True] * bool(late)


def test_a_site_that_wakes_up_after_its_round_was_removed_decides_nothing(shared):
    rounds.decide(shared, 90, Round([1]))
    assert next(looking(shared, 7, 0, quorum=1)).jobs == []
    assert rounds.conclude(shared, 7, Round([0])).jobs == []
    assert rounds.decided(shared) == [90]
