"""Rounds of a time stay in step. Sites are generators that yield the seconds for which they are busy."""

import heapq
import math

import pytest

import jaxdist as jd
from jaxdist.joint import message_metadata, quorum, rounds, totals
from jaxdist.joint.shared_folder import Shared
from jaxdist.run.joint.round_timer import RoundStart, RoundTimer, part_of_round
from jaxdist.storage import paths

SECONDS, ROUNDS = 60.0, 8


def test_a_round_ends_in_time_though_a_machine_becomes_slow_and_processes_agree_seldom():
    now, looks = 0.0, []

    def agreed(look):
        looks.append(now)
        return look()

    timer, step = RoundTimer(60.0, agreed, clock=lambda: now), 0
    while not timer.is_over(step := step + 1):
        now += 0.01 if now < 30 else 0.02
    assert 59.9 < now <= 60
    assert len(looks) < 40
    timer.begin(step, spent=100.0)  # messages took longer than a round
    while not timer.is_over(step := step + 1):
        now += 0.02
    assert 89.8 < now <= 90


def site(shared, job, clock, *, step_seconds, start, freezes):
    """Trains `ROUNDS` rounds as `OuterSteps` does, without a model."""
    yield start
    joint = jd.Joint(str(shared.root), job=job, jobs=2, quorum=1, round_seconds=SECONDS)
    timer, begun = RoundTimer(SECONDS, lambda look: look(), clock=clock), RoundStart(SECONDS)
    taken = max(rounds.decided(shared), default=0)
    begun.note(clock())
    timer.begin(0, spent=math.inf if taken else 0.0)
    while taken < ROUNDS:
        steps = 1
        yield step_seconds + freezes.get(taken, 0.0)
        while not timer.is_over(steps):
            steps += 1
            yield step_seconds
        stamp, after = message_metadata.Metadata(steps=steps, examples=steps), -math.inf
        message_metadata.write_head(
            shared,
            message_metadata.message_folder(job),
            taken + 1,
            message_metadata.Head(stamp, []),
        )
        waiting = quorum.Quorum(
            shared, taken + 1, joint, stamp=stamp, steps=1, due=begun.due, clock=clock
        )
        while (look := waiting.look()) is None:
            after = clock()
            yield 1.0
        if not look.is_decided:
            after = clock()
            rounds.conclude(shared, taken + 1, look.round)
        taken = max(rounds.decided(shared))
        begun.note(clock(), after=after)
        timer.begin(0, spent=clock() - begun.earliest)


@pytest.mark.parametrize(
    ("start", "freezes", "most_late"),
    [(0.0, {}, 0), (25.0, {}, 1), (100.0, {}, 2), (0.0, {1: 100.0}, 2), (0.0, {1: 175.0}, 2)],
)
def test_sites_synchronize_despite_clock_skew(tmp_path, start, freezes, most_late):
    """The steps of the slow site are so long that it ends a round much more than the grace too early."""
    shared, now = Shared(paths.folder(f"memory://{tmp_path.name}")), 0.0
    fast = site(shared, 0, lambda: now + 1e4, step_seconds=3.0, start=start, freezes=freezes)
    slow = site(shared, 1, lambda: now, step_seconds=9.0, start=0.0, freezes={})
    queue = [(0.0, 0, fast), (0.0, 1, slow)]
    while queue:
        now, job, running = heapq.heappop(queue)
        if (seconds := next(running, None)) is not None:
            heapq.heappush(queue, (now + seconds, job, running))
    last = rounds.read(shared, ROUNDS)
    sums = totals.from_json(last.totals, 2)
    assert sums[0].late <= most_late
    assert sums[1].late == 0
    assert [rounds.read(shared, n).jobs for n in (ROUNDS - 1, ROUNDS)] == [[0, 1]] * 2
    assert [x.weight for x in last.delivered()] == pytest.approx([0.75, 0.25], abs=0.02)


def test_the_last_round_is_as_short_as_the_fastest_site_needs():
    def part(step):
        chosen = rounds.Round(
            [0], deliveries=[rounds.CountedUpdate(0, 1, step, 1.0, 100)], step=step
        )
        return part_of_round(chosen, 1000)

    assert [part(step) for step in (100, 910, 980)] == [1.0, 1.0, 0.25]
