"""The records, the locks and the settings of sites, on a disk and in object storage."""

import functools
import threading

import pytest

from jaxdist.errors import NoRoom, Refused
from jaxdist.sites.folder import agreement, fact_checks, rounds, transport
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.sites.settings import Joint
from jaxdist.storage import paths, retries, run_files, transfers


@pytest.fixture(params=["disk", "memory"])
def root(request, tmp_path):
    """A folder on a disk, and one behind a URL."""
    return Shared(
        tmp_path if request.param == "disk" else paths.folder(f"memory://{tmp_path.name}")
    )


def decide(root, number, text):
    paths.make(root.path(rounds.ROUNDS))
    paths.create(root.path(f"{rounds.ROUNDS}/{number}"), text)


def test_rounds_of_earlier_and_later_releases_are_read(root):
    decide(root, 1, "[0, 2]")
    decide(
        root,
        2,
        '{"jobs": [1], "version": "a", "new": 1, "deliveries": [[1, 1, 9, 0.5, 3, "t", "s", 7]]}',
    )
    assert [(x.site, x.number, x.weight) for x in rounds.read(root, 1).deliveries] == [
        (0, 1, 1),
        (2, 1, 1),
    ]
    assert rounds.read(root, 2)[:5] == ([1], "", "a", (), [(1, 1, 9, 0.5, 3, "t", "s")])


def test_of_sites_that_decide_at_the_same_time_exactly_one_succeeds(tmp_path):
    for number in range(1, 21):
        start = threading.Barrier(4)
        winners = []

        def propose(site, number=number, start=start, winners=winners):
            start.wait()
            winners += [site] * rounds.decide(Shared(tmp_path), number, rounds.Round([site]))

        threads = [threading.Thread(target=propose, args=(site,)) for site in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert rounds.read(Shared(tmp_path), number).sites == winners
    assert len([*(tmp_path / rounds.ROUNDS).iterdir()]) == 20


def test_a_store_that_ignores_create_if_absent_is_rejected(tmp_path, monkeypatch):
    root = paths.folder(f"memory://{tmp_path.name}")
    transport.check_store(root, 0)
    write = type(root.fs).pipe_file
    monkeypatch.setattr(
        type(root.fs), "pipe_file", lambda fs, path, data, mode: write(fs, path, data)
    )
    with pytest.raises(Refused, match="overwrites a file that it should create only if absent"):
        transport.check_store(root, 0)


def test_a_wrong_clock_is_named_in_the_error_of_s3(tmp_path):
    from botocore.exceptions import ClientError
    from s3fs.errors import translate_boto_error

    def read(path):
        answer = {"Error": {"Code": "RequestTimeTooSkewed", "Message": "too large"}}
        raise translate_boto_error(ClientError(answer, "GetObject"))

    with pytest.raises(NoRoom, match="clock within 15 minutes"):
        retries.add_retries(lambda path: True, read)(tmp_path)


def test_a_damaged_list_of_members_is_rejected(root):
    paths.make(root.path(rounds.ROUNDS))
    for text in ("", "[]", "{}", '["a"]', "[true]"):
        paths.write(root.path("members/1"), text)
        with pytest.raises(Refused, match="was not written by jaxdist"):
            rounds.read(root, 1)


def test_sites_is_member_a_training_at_the_same_time(tmp_path):
    for steps in range(1, 20):
        extend = functools.partial(fact_checks.record, tmp_path, {"steps": steps}, is_member=True)
        assert [x["steps"] for x in transfers.call_concurrently(*[extend] * 4)] == [steps] * 4


def test_only_a_site_of_the_training_may_change_its_minimum(tmp_path):
    fact_checks.record(tmp_path, {"min_sites": 3})
    with pytest.raises(Refused, match="min_sites=3 there and 2 here"):
        fact_checks.record(tmp_path, {"min_sites": 2})
    fact_checks.record(tmp_path, {"min_sites": 2}, is_member=True)
    assert fact_checks.check(tmp_path, {"min_sites": 2})["min_sites"] == 2


def test_another_experiment_is_rejected_and_changes_nothing(root):
    root = root.root
    facts = {"steps": 100, "jobs": 2}
    assert fact_checks.check(root, facts) == {}
    assert fact_checks.record(root, facts | {"norm": 1.5})["norm"] == 1.5
    assert fact_checks.record(root, facts | {"norm": 1.5001})["norm"] == 1.5
    with pytest.raises(Refused, match="sites=2 there and 3 here"):
        fact_checks.record(root, {**facts, "jobs": 3})
    # A later release may compare more.
    assert fact_checks.check(root, {**facts, "new": 1}) == agreement.read(root)
    paths.write(root / run_files.JOINT_RECORD, "?")
    with pytest.raises(Refused, match="was not written by jaxdist"):
        fact_checks.check(root, facts)


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"site": 2, "sites": 2}, "site=2 of sites=2: expected a number from 0 to 1"),
        ({"site": -1, "sites": 2}, "expected a number from 0 to 1"),
        ({"site": True, "sites": 2}, "expected a number from 0 to 1"),
        ({"site": 0, "sites": 2, "folder": None}, "folder=None: expected a folder that all sites"),
        ({"site": 0, "sites": 0}, "sites=0 is not a positive integer"),
        ({"site": 0, "sites": 2, "min_sites": 3}, "min_sites=3 of sites=2"),
        ({"site": 0, "sites": 2, "weight": 0}, "weight=0"),
        ({"site": 0, "sites": 2, "deadline_seconds": -1}, "deadline_seconds=-1: expected how long"),
        ({"site": 0, "sites": 2, "deadline_seconds": float("nan")}, "deadline_seconds=nan"),
        ({"site": 0, "sites": 2, "deadline_seconds": "60"}, "deadline_seconds='60'"),
    ],
)
def test_invalid_site_indices_are_rejected(given, message):
    with pytest.raises(Refused, match=message):
        Joint(**{"folder": "model", **given})
