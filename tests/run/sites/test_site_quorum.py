"""Sites that do not wait for each other: a quorum, rounds of a time, and error feedback."""

import random
import threading
import time
from functools import partial

import numpy as np
import optax
import pytest
import runs
from references import inner
from references.absences import diloco_with_deliveries
from references.compressed import top
from support import joint_jobs
from support.joint_jobs import PERIOD, PROBLEM, decided, stops

import jaxdist as jd
from jaxdist.cli import status, watch
from jaxdist.sites.folder import rounds
from jaxdist.sites.folder.shared_folder import Shared

WORKERS = range(2), range(2, 4)


def rate(t):
    return 0.02 * 0.995**t


def expected(deliveries, **given):
    """The parameters after rounds whose deliveries are (site, the round it was written for, steps)."""
    each = [[(WORKERS[job], *rest, 1) for job, *rest in some] for some in deliveries]
    optimizers = {
        "inner": inner.momentum(1.0, 0.5),
        "outer": inner.momentum(0.7, 0.5, nesterov=True),
    }
    return diloco_with_deliveries(PROBLEM, each, np.zeros(2), rate=rate, **optimizers, **given)[-1]


def of_period(job, number):
    return job, number, range((number - 1) * PERIOD, number * PERIOD)


@pytest.fixture
def job(tmp_path, x64, standard_promotion):
    """`job(number, steps, events, **options of jd.Joint)` -> a function that trains."""

    def make(number, steps, events=(), *, root=tmp_path, lines=None, **options):
        outer = optax.sgd(0.7, momentum=0.5, nesterov=True)
        algorithm = jd.diloco(optax.sgd(rate, momentum=0.5), outer, period=PERIOD)
        joint = jd.Joint(root / "joint", site=number, sites=2, **options)
        made = joint_jobs.experiment(
            algorithm, steps=steps, events=events, joint=joint, save_every=60
        )
        return lambda: joint_jobs.train(made, root / str(number), lines)

    return make


@pytest.mark.medium
def test_a_late_update_counts_in_the_next_round_by_its_staleness(tmp_path, job, capsys):
    root = tmp_path / "joint"
    steps = 5 * PERIOD
    begun = threading.Event()

    lines = []

    def delivered():
        runs.until(lambda: joint_jobs.has_message(root, 1, 1))
        status.run(root)

    def slow_step():
        begun.set()
        decided(root, 3)()

    # Site 1 ends its first round when site 0 has taken three alone, and its next one after the fourth. The
    # last round waits for it.
    fast = job(0, steps, {1: partial(begun.wait, 90), 3 * PERIOD: delivered}, quorum=1)
    slow = job(1, steps, {1: slow_step, 3 * PERIOD: decided(root, 4)}, quorum=1, lines=lines)
    left, right = joint_jobs.together(fast, slow)
    np.testing.assert_array_equal(left, right)
    alone = [[of_period(0, number)] for number in (1, 2, 3)]
    fourth = [of_period(0, 4), of_period(1, 1)]
    last = [of_period(0, 5), of_period(1, 4), of_period(1, 5)]
    np.testing.assert_allclose(left, expected([*alone, fourth, last]), rtol=1e-12)
    shares = [
        [x["outer_share"] for x in runs.lines(tmp_path / j) if "outer_share" in x] for j in "01"
    ]
    assert shares == [[1, 1, 1, 0.8, 0.8], [0, 0.2, 0.2]]
    status.run(root)
    rows = [line.split() for line in capsys.readouterr().out.splitlines() if "rounds" in line]
    assert [" ".join(row[:13]) for row in rows if row[0] != "site"] == [
        "0 3 of 3 rounds 100 % 100 % 9 0 0 0",
        "1 0 of 3 rounds 0 % 0 % 0 0 0 2",
        "0 5 of 5 rounds 92 % 62 % 15 0 0 0",
        "1 2 of 5 rounds 8 % 38 % 9 2 0 0",
    ]
    (warning,) = (line for line in lines if line.startswith("warning: this site"))
    assert "does 38% of the work and has 8% of the weight, because 2 of its last 3" in warning
    assert "write round_seconds" in warning
    watch.run((tmp_path / "0", tmp_path / "1"))
    assert capsys.readouterr().out.count("included in") == 1


def recorded(folder):
    """The deliveries of all rounds, of which the folder has the members and each site its steps."""
    steps = [
        {x["step"]: x.get("outer_local_steps") for x in runs.lines(folder / job)} for job in "01"
    ]
    return [
        [
            (x.site, x.number, range(x.step - int(steps[x.site][x.step]), x.step))
            for x in rounds.read(Shared(folder / "joint"), number).deliveries
            if x.weight
        ]
        for number in rounds.list_decided(Shared(folder / "joint"))
    ]


def paced(seconds, steps):
    """Events by which each step takes some time."""
    return dict.fromkeys(range(steps), partial(time.sleep, seconds))


@pytest.mark.slow
@pytest.mark.parametrize("quorum", [1, None])
def test_in_timed_rounds_each_site_takes_as_many_steps_as_it_can(
    tmp_path, job, monkeypatch, quorum
):
    """Whatever the timing was, the result is that of a recursion which knows only who took which steps."""
    monkeypatch.setattr("jaxdist.sites.folder.transport.Transport._remove", lambda *given: None)
    steps = 420
    options = {"quorum": quorum, "round_seconds": 2.0}
    left, right = joint_jobs.together(
        job(0, steps, paced(0.03, steps), **options), job(1, steps, paced(0.09, steps), **options)
    )
    np.testing.assert_array_equal(left, right)
    deliveries = recorded(tmp_path)
    np.testing.assert_allclose(left, expected(deliveries), rtol=1e-10)
    taken = [sum(len(x) for some in deliveries for j, _, x in some if j == job) for job in (0, 1)]
    assert 0 < taken[1] < 0.7 * taken[0]
    assert runs.lines(tmp_path / "1")[-1]["step"] == steps


@pytest.mark.slow
def test_a_site_whose_last_steps_are_late_ends_the_training_by_a_round_without_steps(
    tmp_path, job, monkeypatch
):
    monkeypatch.setattr("jaxdist.sites.folder.transport.Transport._remove", lambda *given: None)
    root = tmp_path / "joint"
    steps = 2 * PERIOD
    assert job(1, steps, {1: stops}, quorum=1, round_seconds=1e-6)() is None
    chosen = rounds.read(Shared(root), 1)
    (root / rounds.ROUNDS / "1").unlink()
    events = {1: lambda: rounds.decide(Shared(root), 1, chosen)}
    left = job(0, steps, events, quorum=1, round_seconds=600)()
    np.testing.assert_allclose(
        left, expected([[(1, 1, range(1))], [(0, 1, range(steps))]]), rtol=1e-12
    )
    assert [(x.number, x.weight) for x in rounds.read(Shared(root), 2).deliveries] == [
        (1, 1.0),
        (2, 0.0),
    ]
    np.testing.assert_array_equal(job(1, steps, quorum=1, round_seconds=1e-6)(), left)


@pytest.mark.essential
@pytest.mark.slow
def test_a_site_that_is_sixty_rounds_late_counts_again_from_its_next_update(tmp_path, job):
    """The rounds from which it has started are removed by then."""
    root = tmp_path / "joint"
    steps = 64 * PERIOD
    begun = threading.Event()

    def frozen():
        begun.set()
        decided(root, 60)()
        assert rounds.read(Shared(root), 1) is None

    def delivered():
        runs.until(lambda: joint_jobs.has_message(root, 1, 61))

    events = {1: partial(begun.wait, 90), 60 * PERIOD + 1: delivered}
    left, right = joint_jobs.together(
        job(0, steps, events, quorum=1), job(1, steps, {1: frozen}, quorum=1)
    )
    np.testing.assert_array_equal(left, right)
    shares = {x["step"]: x.get("outer_share") for x in runs.lines(tmp_path / "1")}
    assert shares[PERIOD] == 0
    assert sum(filter(None, shares.values())) >= 0.5


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("round_seconds", [None, 1.0])
def test_sites_that_are_killed_and_slow_at_any_time_end_with_one_model(job, seed, round_seconds):
    steps = 40 * PERIOD

    def lives(number):
        draw = random.Random(f"{seed} {number}")
        for kills in (True, True, True, False):
            events = paced(0.02, steps) | {draw.randrange(steps): partial(time.sleep, 2)}
            events |= {draw.randrange(steps): stops} if kills else {}
            trained = job(number, steps, events, quorum=1, round_seconds=round_seconds)()
            if trained is not None:
                return trained
        raise AssertionError("the last attempt is not killed")

    np.testing.assert_array_equal(*joint_jobs.together(partial(lives, 0), partial(lives, 1)))


@pytest.mark.slow
@pytest.mark.optimized
def test_a_quorum_of_all_is_lockstep_to_the_bit(tmp_path, job):
    plain, of_all = (
        joint_jobs.together(
            *(job(j, 3 * PERIOD, root=tmp_path / str(quorum), quorum=quorum) for j in (0, 1))
        )
        for quorum in (None, 2)
    )
    np.testing.assert_array_equal(plain, of_all)


@pytest.mark.slow
def test_errors_are_fed_back_also_across_a_restart(tmp_path, job):
    sparse = jd.compress.error_feedback(jd.compress.chunked_top_k(1, chunk=2), decay=0.8)
    job = partial(job, steps=5 * PERIOD, compressor=sparse)
    errors = {}

    def killed():
        assert job(1, events={2 * PERIOD + 1: stops})() is None
        return job(1)()

    def send(workers, d):
        whole = d + 0.8 * errors.get(workers, 0)
        errors[workers] = whole - top(1)(whole)
        return top(1)(whole)

    left, right = joint_jobs.together(job(0), killed)
    np.testing.assert_array_equal(left, right)
    deliveries = [[of_period(0, number), of_period(1, number)] for number in range(1, 6)]
    np.testing.assert_allclose(left, expected(deliveries, send=send), rtol=1e-12)
    last = runs.lines(tmp_path / "0")[-1]
    assert last["bytes_sent"] == 5 * last["outer_bytes_written"] > 0


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"quorum": 3}, "quorum=3 of sites=2: expected a number from 1 to 2"),
        ({"quorum": 0}, "write quorum=1"),
        ({"round_seconds": 0}, "above 0; write round_seconds=60"),
        ({"compressor": jd.compress.ef21(jd.compress.sign())}, "expected plain error feedback"),
        ({"quorum": 1}, r"sends parameters .* write jd.diloco\(optimizer, optax.sgd\(1.0\)"),
    ],
)
def test_invalid_settings_are_rejected(options, words):
    def make():
        joint = jd.Joint("memory://x", site=0, sites=2, **options)
        return joint_jobs.experiment(
            jd.local_sgd(optax.sgd(0.1), period=PERIOD), steps=PERIOD, joint=joint
        )

    with pytest.raises(jd.Refused, match=words):
        make()
