"""The contract of the protocol, under seeded faults."""

import math
import os
from collections import Counter

import pytest
from site_schedules import FAULTS, patient_schedule, schedule
from site_simulation import TOLERANCE, Site, change, replaced

from jaxdist.sites.protocol import inbox, member, open_round, restart, weights
from jaxdist.sites.protocol.requests import EVALUATIONS

SCHEDULES = int(os.environ.get("SCHEDULES", "1000"))


def check_weights(world, number, record):
    """Declared weights are applied as `help(jd.Joint)` says."""
    config = world.config
    applied = Counter()
    wanted = Counter()
    for x in record.deliveries:
        declared = world.sites[x.site].config.weight
        applied[x.site] += x.weight
        if config.is_lockstep or config.has_votes:
            is_short = (
                config.is_streaming
                and sum(y.steps > x.steps for y in record.deliveries) >= config.min_sites
            )
            wanted[x.site] = 0 if is_short else declared or 1
        elif declared or record.step < config.steps:
            wanted[x.site] += (x.steps and (declared or x.steps)) / (
                1 + (number - x.number) / config.fragments
            )
    for site in wanted if wanted.total() else ():
        assert abs(applied[site] / applied.total() - wanted[site] / wanted.total()) < 1e-9, (
            "wrong weight"
        )


def check_records(world):
    """Returns the model after each round, as the records and all messages that were ever sent imply it."""
    config = world.config
    models = [world.sites[0].zeros]
    steps = Counter()
    version = ""
    for number in range(1, len(world.history) + 1):
        record = world.history[number]
        assert record.before == version, "two models"
        assert len({x.site for x in record.deliveries}) >= config.min_sites, "below the minimum"
        steps.update((x.site, x.step - k) for x in record.deliveries for k in range(x.steps))
        assert max(steps.values(), default=1) == 1, "counted twice"
        if record.is_void:
            trained = {x.site for x in record.deliveries if world.sent[x.token].header.steps}
            assert len(trained) < config.min_sites, "lost work"
        else:
            check_weights(world, number, record)
            trained = {x.site for x in record.deliveries if x.weight and x.steps}
            assert len(trained) >= config.min_sites or not config.is_streaming, "below the minimum"
        total = sum(x.weight * world.sent[x.token].value for x in record.deliveries)
        mean = total / (sum(x.weight for x in record.deliveries) or 1)
        p = config.fragment_index(number)
        assert {config.fragment_index(x.number) for x in record.deliveries} == {p}, "wrong fragment"
        models.append(replaced(models[-1], p, config.keeps_outer * models[-1][p] + mean))
        version = record.version
    return models


def check_no_work_is_lost(world):
    """Compares what the sites have done with what has moved a model, whatever the records claim."""
    config = world.config
    if config.is_lockstep or world.seen["drift"]:
        return
    last_round = len(world.history)
    newest_uploads = {(x.site, x.number): token for token, x in world.uploads.items()}
    # The others may reject a damaged message before its site has written it again.
    damaged = {(x.site, x.number) for token, x in world.uploads.items() if world.sent[token].damage}
    for place, token in newest_uploads.items():
        upload = world.uploads[token]
        file = world.sent[token]
        later_rounds = range(upload.number, last_round + 1, config.fragments)
        was_in_time = any(upload.time < world.opened_at[number] for number in later_rounds)
        # Too few sites may have trained a fragment, which `check_records` confirms.
        is_postponed = any(world.history[number].is_void for number in later_rounds)
        if was_in_time and not is_postponed and file.header.steps and place not in damaged:
            assert token in world.applied, "lost work"

    for site in world.sites:
        if site.life == 1 and not config.is_streaming:
            uploads = [x.steps for x in world.uploads.values() if x.site == site.config.site]
            assert site.steps_taken <= set().union(*uploads), "unsent work"


def check_residuals(world):
    """Error feedback continues from a message if it has counted, and in lockstep only then."""
    for site in world.sites:
        if site.life > 1 or not world.config.has_feedback:
            continue
        for token, has_advanced in site.residual_changes.items():
            if token in world.applied or world.config.is_lockstep:
                assert has_advanced == (token in world.applied), "wrong residual"


def checked(seed):
    """Runs a schedule, and returns what has happened in it."""
    world = schedule(seed).run(4000)
    models = check_records(world)
    results = [x.result for x in world.sites if not x.has_left]
    assert all(results), "no progress"
    ends = {(x.position.taken, x.position.is_stopped_early) for x in results}
    # With a delay the sketches are late too, and miss a drift of the last rounds.
    may_differ = world.config.delay and world.seen["drift"]
    assert len(ends) == 1, "two models"
    assert may_differ or len({x.outer for x in results}) == 1, "two models"
    ((last, is_early),) = ends
    assert last == len(models) - 1, "two models"
    apart = max(math.dist(x.outer, models[last]) for x in results)
    max_drift = 11 * TOLERANCE if world.seen["drift"] else 0.0
    assert apart <= max_drift + 1e-9, "wrong model"
    evaluations = world.files[EVALUATIONS, None]
    assert [n for n, x in evaluations.items() if x.stop] == [last] * is_early, "a stop is ignored"
    assert is_early or {x.step for x in results} == {world.config.steps}
    assert all(x == evaluations[n] for site in world.sites for n, x in site.evaluations.items())
    # A site may report an evaluation of a model that has drifted, and leave before it is repaired.
    for evaluation in evaluations.values():
        evaluated = evaluation.metrics.values()
        assert not evaluated or max(evaluated) - min(evaluated) <= max_drift, "two models"
    errors = [error for site in world.sites for error in site.errors]
    assert all("min_sites" in error for error in errors), errors
    check_no_work_is_lost(world)
    check_residuals(world)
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
            error.add_note(f"to replay it: python tests/sites/protocol/site_schedules.py {seed}")
            raise
    assert all(seen[kind] > SCHEDULES / 20 for kind in (*FAULTS, "early", "too_few", "late")), seen
    assert seen["broken off"] > SCHEDULES / 20
    assert seen["KEEP"] > 0
    assert seen["EXCHANGE"] > 0


def train_without_faults(world):
    """The final model, computed step by step from the settings alone."""
    config = world.config
    model = [0.0] * config.fragments
    total_weight = sum(site.config.weight for site in world.sites)
    for site in world.sites:
        unsent = [0.0] * config.fragments
        for step in range(config.steps - config.delay):
            unsent = [x + change(site.config.site, step) for x in unsent]
            turn, remainder = divmod(step + 1 + config.delay, config.period)
            if remainder == 0:
                fragment = (turn - 1) % config.fragments
                message = round(unsent[fragment]) if config.has_feedback else unsent[fragment]
                unsent[fragment] -= message
                model[fragment] += site.config.weight / total_weight * message
    return model


def check_patient_schedule(seed):
    world = patient_schedule(seed).run(4000)
    assert all(site.result for site in world.sites), f"no progress in schedule {seed}"
    expected = train_without_faults(world)
    for site in world.sites:
        assert math.dist(site.result.outer, expected) < 1e-9, f"wrong model in schedule {seed}"


@pytest.mark.essential
@pytest.mark.slow
def test_sites_that_wait_for_each_other_end_with_the_model_of_a_training_without_faults():
    for seed in range(SCHEDULES // 3):
        check_patient_schedule(seed)


def test_a_schedule_replays_from_its_seed():
    first, second = (schedule(11).run() for _ in range(2))
    assert (first.lines, first.history) == (second.lines, second.history)


def forgets_what_has_counted(real):
    return lambda self: real(self)._replace(counted=[0] * self._config.sites)


def ignores_the_minimum(real):
    return lambda self, config, *more: real(self, config._replace(min_sites=1), *more)


def overwrites(real):
    def create(self, folder, number, record):
        self.world.files[folder, None].pop(number, None)
        return real(self, folder, number, record)

    return create


def stops_alone(real):
    return lambda self: real(self) if self._config.site else iter(())


def drops_late_updates(real):
    def add(self, place, header):
        return real(self, place, header) if place[1] == self._number else iter(())

    return add


def always_advances_the_residual(real):
    return lambda self, number, counts: real(self, number, True)


def trusts_any_snapshot(real):
    return lambda self, step, schedules, is_snapshot_current: real(self, step, schedules, True)


def keeps_any_checkpoint(real):
    return lambda *arguments, **options: restart.Action.KEEP


PLANTED = {
    "lost work": (inbox.Inbox, "add", drops_late_updates),
    "wrong residual": (Site, "Release", always_advances_the_residual),
    "wrong schedule": (Site, "Adopt", trusts_any_snapshot),
    "a model of another round": (restart, "choose_action", keeps_any_checkpoint),
    "counted twice": (inbox.Inbox, "propose_record", forgets_what_has_counted),
    "below the minimum": (open_round.OpenRound, "__init__", ignores_the_minimum),
    "wrong weight": (weights, "compute_claim", lambda real: lambda header: header.steps),
    "two models": (member, "distance", lambda real: lambda *sketches: 0),
    "two models|wrong model|no progress": (Site, "Create", overwrites),
    "two models|a stop is ignored|no progress": (member.Member, "_await_evaluation", stops_alone),
}


@pytest.mark.slow
def test_planted_faults_are_caught(monkeypatch):
    for words, (owner, name, faulty) in PLANTED.items():
        with monkeypatch.context() as patch:
            patch.setattr(owner, name, faulty(getattr(owner, name)))
            with pytest.raises(AssertionError, match=words):
                [checked(seed) for seed in range(1, 167)]
