"""The contract of the protocol, under seeded faults."""

import math
import os
from collections import Counter

import pytest
from site_schedules import FAULTS, schedule
from site_simulation import TOLERANCE, Site, replaced

from jaxdist.joint.protocol import inbox, meeting, member, weights
from jaxdist.joint.protocol.requests import VERDICTS

SCHEDULES = int(os.environ.get("SCHEDULES", "1000"))


def check_weights(world, number, record):
    """Declared weights are applied as `help(jd.Joint)` says."""
    rules, applied, wanted = world.rules, Counter(), Counter()
    for x in record.deliveries:
        declared = world.sites[x.site].rules.weight
        applied[x.site] += x.weight
        if rules.is_lockstep or rules.has_votes:
            is_short = (
                rules.is_streaming
                and sum(y.steps > x.steps for y in record.deliveries) >= rules.min_sites
            )
            wanted[x.site] = 0 if is_short else declared or 1
        elif declared or record.step < rules.steps:
            wanted[x.site] += (x.steps and (declared or x.steps)) / (
                1 + (number - x.number) / rules.fragments
            )
    for site in wanted if wanted.total() else ():
        assert abs(applied[site] / applied.total() - wanted[site] / wanted.total()) < 1e-9, (
            "wrong weight"
        )


def check_records(world):
    """Returns the model after each round, as the records and all messages that were ever sent imply it."""
    rules, models, steps, version = world.rules, [world.sites[0].zeros], Counter(), ""
    for number in range(1, len(world.history) + 1):
        record = world.history[number]
        assert record.before == version, "two models"
        assert len({x.site for x in record.deliveries}) >= rules.min_sites, "below the minimum"
        steps.update((x.site, x.step - k) for x in record.deliveries for k in range(x.steps))
        assert max(steps.values(), default=1) == 1, "counted twice"
        if not record.is_void:
            check_weights(world, number, record)
            trained = {x.site for x in record.deliveries if x.weight and x.steps}
            assert len(trained) >= rules.min_sites or not rules.is_streaming, "below the minimum"
        total = sum(x.weight * world.sent[x.token].value for x in record.deliveries)
        mean = total / (sum(x.weight for x in record.deliveries) or 1)
        p = rules.fragment_of(number)
        assert {rules.fragment_of(x.number) for x in record.deliveries} == {p}, "wrong fragment"
        models.append(replaced(models[-1], p, rules.keeps_outer * models[-1][p] + mean))
        version = record.version
    return models


def has_lost_the_model(world):
    """Whether the newest model cannot be replayed, and all sites that had it have died."""
    rounds = world.history.items()
    is_damaged = any(world.sent[x.token].damage for _, each in rounds for x in each.deliveries)
    has_died = world.seen["kill"] + world.seen["leave"] + world.seen["stop"] or any(
        x.errors for x in world.sites
    )
    advised = {site for _, site, line in world.lines if "if all sites wait" in line}
    are_told = all(x.has_left or x.rules.site in advised for x in world.sites)
    return is_damaged and has_died and are_told


def checked(seed):
    """Runs a schedule, and returns what has happened in it."""
    world = schedule(seed).run(4000)
    models, results = check_records(world), [x.result for x in world.sites if not x.has_left]
    if not any(results) and has_lost_the_model(world):
        return Counter(lost=1)
    assert all(results), "no progress"
    ends = {(x.position.taken, x.position.is_stopped_early) for x in results}
    # With a delay the sketches are late too, and miss a drift of the last rounds.
    may_differ = world.rules.delay and world.seen["drift"]
    assert len(ends) == 1, "two models"
    assert may_differ or len({x.outer for x in results}) == 1, "two models"
    ((last, is_early),) = ends
    assert last == len(models) - 1, "two models"
    apart = max(math.dist(x.outer, models[last]) for x in results)
    max_drift = 11 * TOLERANCE if world.seen["drift"] else 0.0
    assert apart <= max_drift + 1e-9, "wrong model"
    verdicts = world.files[VERDICTS, None]
    assert [n for n, x in verdicts.items() if x.stop] == [last] * is_early, "a stop is ignored"
    assert is_early or {x.step for x in results} == {world.rules.steps}
    assert all(x == verdicts[n] for site in world.sites for n, x in site.verdicts.items())
    # A site may report an evaluation of a model that has drifted, and leave before it is repaired.
    for verdict in verdicts.values():
        evaluated = verdict.metrics.values()
        assert not evaluated or max(evaluated) - min(evaluated) <= max_drift, "two models"
    errors = [error for site in world.sites for error in site.errors]
    assert all("min_sites" in error for error in errors), errors
    late = sum(x.late for x in world.history[last].totals)
    return world.seen + Counter(early=is_early, too_few=len(errors), late=late)


@pytest.mark.essential
@pytest.mark.slow
def test_all_sites_end_with_the_model_that_the_records_describe():
    seen = Counter()
    for seed in range(SCHEDULES):
        try:
            seen += checked(seed)
        except Exception as error:
            error.add_note(f"to replay it: python tests/joint/site_schedules.py {seed}")
            raise
    assert all(seen[kind] > SCHEDULES / 20 for kind in (*FAULTS, "early", "too_few", "late")), seen
    assert seen["lost"] < SCHEDULES / 200


def test_an_evaluation_may_include_a_site_that_drifted_and_left():
    assert checked(1152)["drift"]


def test_a_schedule_replays_from_its_seed():
    first, second = (schedule(11).run() for _ in range(2))
    assert (first.lines, first.history) == (second.lines, second.history)


def forgets_what_has_counted(real):
    return lambda self: real(self)._replace(counted=[0] * self._rules.sites)


def ignores_the_minimum(real):
    return lambda self, rules, *more: real(self, rules._replace(min_sites=1), *more)


def overwrites(real):
    def create(self, folder, number, record):
        self.world.files[folder, None].pop(number, None)
        return real(self, folder, number, record)

    return create


def stops_alone(real):
    return lambda self: real(self) if self._rules.site else iter(())


PLANTED = {
    "counted twice": (inbox.Inbox, "proposal", forgets_what_has_counted),
    "below the minimum": (meeting.Meeting, "__init__", ignores_the_minimum),
    "wrong weight": (weights, "claim", lambda real: lambda stamp: stamp.steps),
    "two models": (member, "distance", lambda real: lambda *sketches: 0),
    "two models|wrong model|no progress": (Site, "Create", overwrites),
    "two models|a stop is ignored|no progress": (member.Member, "_await_verdict", stops_alone),
    "no progress": (Site, "Announce", lambda real: lambda *given: None),
}


@pytest.mark.slow
def test_planted_faults_are_caught(monkeypatch):
    for words, (owner, name, faulty) in PLANTED.items():
        with monkeypatch.context() as patch:
            patch.setattr(owner, name, faulty(getattr(owner, name)))
            with pytest.raises(AssertionError, match=words):
                [checked(seed) for seed in range(1, 167)]
