"""Who takes part in a round: decided once, after a deadline, and for all jobs alike."""

import threading

import pytest

from jaxdist.errors import Refused
from jaxdist.joint import agreement, message_metadata, rounds
from jaxdist.joint.settings import Joint
from jaxdist.joint.shared_folder import Shared
from jaxdist.storage import paths


@pytest.fixture(params=["disk", "memory"])
def root(request, tmp_path):
    """A folder on a disk, and one behind a URL."""
    return Shared(
        tmp_path if request.param == "disk" else paths.folder(f"memory://{tmp_path.name}")
    )


def contribute(root, job, number):
    message_metadata.write_head(
        root,
        message_metadata.message_folder(job),
        number,
        message_metadata.Head(message_metadata.Metadata(), []),
    )


def decide(root, number, text):
    paths.make(root.path(rounds.MEMBERS))
    paths.create(root.path(f"{rounds.MEMBERS}/{number}"), text)


def deciding(root, number, seconds, job=0, jobs=3, version="", **given):
    """`look()` -> the members of a round, or None; see `rounds.Lockstep`."""
    given = {"job": job, "jobs": jobs, "deadline_seconds": 10, **given}
    clock, stamp = iter([0, *seconds]).__next__, message_metadata.Metadata(version)
    waiting = rounds.Lockstep(root, number, clock=clock, stamp=stamp, **given)

    def look():
        seen = waiting.look()
        return (
            seen
            and (seen.round if seen.is_decided else rounds.conclude(root, number, seen.round)).jobs
        )

    return look


def test_all_sites_are_waited_for_in_the_first_round(root):
    look = deciding(root, 1, [1, 2, 3])
    assert look() is None
    contribute(root, 2, 1)
    assert look() is None
    contribute(root, 1, 1)
    assert look() == [0, 1, 2]


def test_a_site_is_left_out_after_the_deadline_and_not_waited_for_again(root):
    contribute(root, 1, 1)
    look = deciding(root, 1, [9, 10])
    assert look() is None
    assert look() == [0, 1]
    contribute(root, 1, 2)
    assert deciding(root, 2, [1])() == [0, 1]


def test_a_site_whose_message_was_ignored_is_waited_for_in_the_next_round(root):
    rounds.decide(root, 1, rounds.Round([0], ignored=[(1, 1)]))
    given = {"job": 0, "jobs": 2, "deadline_seconds": 60, "stamp": message_metadata.Metadata()}
    assert rounds.Lockstep(root, 2, **given).look() is None


def test_a_site_logs_once_which_sites_it_waits_for(root):
    contribute(root, 1, 1)
    lines = []
    look = deciding(root, 1, [9, 11, 12], jobs=4, deadline_seconds=600, log=lines.append)
    assert [look(), look(), look()] == [None] * 3
    assert lines == ["waiting for site 2, 3, up to 600 s"]


@pytest.mark.parametrize("number", [3, 5])
def test_a_site_that_is_back_is_waited_for_also_if_the_others_have_continued(root, number):
    decide(root, 4, "[0, 1]")
    contribute(root, 1, 5)
    rounds.ask(root, 2, number)
    look = deciding(root, 5, [1, 2])
    assert look() is None
    contribute(root, 2, 5)
    assert look() == [0, 1, 2]
    assert rounds.asked(root) == {}


def test_a_site_that_is_back_and_does_not_come_is_waited_for_once(root):
    decide(root, 4, "[0]")
    rounds.ask(root, 1, 5)
    assert deciding(root, 5, [10])() == [0]
    assert rounds.read(root, 5).absent == [1]
    assert deciding(root, 6, [1])() == [0]


def test_a_site_that_needs_the_outer_state_is_not_waited_for_before_it_is_stored(root):
    decide(root, 4, "[0, 1, 2]")
    contribute(root, 1, 5)
    rounds.ask(root, 2, 6)
    assert deciding(root, 5, [1])() == [0, 1]
    assert rounds.read(root, 5).absent == [2]
    assert deciding(root, 6, [1])() is None


def test_a_round_leads_from_a_version_of_the_outer_parameters_to_a_new_one(root):
    assert deciding(root, 1, [10], version="a")() == [0]
    assert deciding(root, 2, [1], version="b")() == [0]
    first, second = rounds.read(root, 1), rounds.read(root, 2)
    assert (first.before, second.before) == ("a", "b")
    assert len({"a", "b", first.version, second.version}) == 4


def test_rounds_of_earlier_and_later_releases_are_read(root):
    decide(root, 1, "[0, 2]")
    decide(root, 2, '{"jobs": [1], "version": "a", "late": {"0": 1}}')
    assert rounds.read(root, 1) == rounds.Round([0, 2])
    assert rounds.read(root, 2) == rounds.Round([1], version="a")


def test_what_one_site_has_decided_holds_for_one_that_comes_later(root):
    assert deciding(root, 1, [10])() == [0]
    contribute(root, 1, 1)
    assert deciding(root, 1, [10], job=1)() == [0]


def test_sites_that_decide_at_the_same_time_get_the_same_members(tmp_path):
    for number in range(1, 21):
        start, chosen = threading.Barrier(4), []

        def decide(job, number=number, start=start, chosen=chosen):
            contribute(Shared(tmp_path), job, number)
            look = deciding(Shared(tmp_path), number, [10], job=job, jobs=4)
            start.wait()
            chosen.append((look(), rounds.read(Shared(tmp_path), number)))

        threads = [threading.Thread(target=decide, args=(job,)) for job in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert chosen == [chosen[0]] * 4
    assert sorted(path.name for path in (tmp_path / rounds.MEMBERS).iterdir()) == sorted(
        map(str, range(1, 21))
    )


def test_old_rounds_are_forgotten(root):
    for number in (8, 9, 10, 11):
        deciding(root, number, [10])()
    rounds.forget(root, 10)
    assert rounds.decided(root) == [10, 11]


def test_a_damaged_list_of_members_is_rejected(root):
    paths.make(root.path(rounds.MEMBERS))
    for text in ("", "[]", "{}", '["a"]', "[true]"):
        paths.write(root.path("members/1"), text)
        with pytest.raises(Refused, match="was not written by jaxdist"):
            rounds.read(root, 1)


def test_pauses_grow_up_to_a_limit(root):
    pauses = [pause for pause, _ in zip(rounds.poll_intervals(root.root), range(50), strict=False)]
    assert pauses == sorted(pauses)
    assert pauses[-1] == (5.0 if paths.is_remote(root.root) else 1.0)


def test_another_experiment_is_rejected_and_changes_nothing(root):
    root, facts = root.root, {"steps": 100, "jobs": 2}
    assert agreement.check(root, facts) == {}
    assert agreement.record(root, facts, more={"norm": 1.5})["norm"] == 1.5
    assert agreement.record(root, facts, more={"norm": 2.5})["norm"] == 1.5
    with pytest.raises(Refused, match="jobs=2 there and 3 here"):
        agreement.record(root, {**facts, "jobs": 3})
    # A later release may compare more.
    assert agreement.check(root, {**facts, "new": 1}) == agreement.read(root)
    paths.write(root / agreement.RECORD, "?")
    with pytest.raises(Refused, match="was not written by jaxdist"):
        agreement.check(root, facts)


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"job": 2, "jobs": 2}, "job=2 of jobs=2: expected a number from 0 to 1"),
        ({"job": -1, "jobs": 2}, "expected a number from 0 to 1"),
        ({"job": True, "jobs": 2}, "expected a number from 0 to 1"),
        ({"job": 0, "jobs": 2, "folder": None}, "folder=None: expected a folder that all sites"),
        ({"job": 0, "jobs": 0}, "jobs=0 is not a positive integer"),
        ({"job": 0, "jobs": 2, "deadline_seconds": -1}, "deadline_seconds=-1: expected how long"),
        ({"job": 0, "jobs": 2, "deadline_seconds": float("nan")}, "deadline_seconds=nan"),
        ({"job": 0, "jobs": 2, "deadline_seconds": "60"}, "deadline_seconds='60'"),
    ],
)
def test_invalid_site_indices_are_rejected(given, message):
    with pytest.raises(Refused, match=message):
        Joint(**{"folder": "model", **given})
