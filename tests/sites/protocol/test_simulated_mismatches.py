"""Simulated sites reject foreign models, rewritten messages and lost files."""

import pytest
from site_simulation import PERIOD, TOLERANCE, File, Site, World

from jaxdist.errors import Refused
from jaxdist.sites.protocol import observers, recovery, restart, slices
from jaxdist.sites.protocol.config import Position, ProtocolConfig
from jaxdist.sites.protocol.inbox import Inbox
from jaxdist.sites.protocol.member import Member
from jaxdist.sites.protocol.open_round import OpenRound
from jaxdist.sites.protocol.records import FORGOTTEN, CountedUpdate, Header, Round
from jaxdist.sites.protocol.requests import AWAY, MESSAGES, PLANS, ROUNDS, SLICES, SNAPSHOTS, Summed

AFTER_ROUND_1 = Position(1, PERIOD, "ours")
UPDATE = CountedUpdate(1, 2, 2 * PERIOD, 1.0, PERIOD, "first")
ROUND_2 = Round([0, 1], "ours", "next", deliveries=[UPDATE], step=2 * PERIOD, by=1)
VERSIONS = pytest.mark.parametrize("version", ["ours", "foreign"])


def make_site(kind=None, **options):
    """Site 0 of two after round 1, whose model has the version "ours". A test plays the other site."""
    config = ProtocolConfig(0, 2, PERIOD, 6 * PERIOD, deadline_seconds=10, pauses=(0.5, 1.0))
    world = World(config._replace(**options), kind=kind)
    world.sites[1].Create(ROUNDS, 1, Round([0, 1], version="ours", step=PERIOD))
    site = world.sites[0]
    site.boot()
    site.step = site.schedule_count = 2 * PERIOD
    return site


def carry_out(site, procedure, seconds=60):
    """The result of a procedure, or None while it waits."""
    results = [None]

    def task():
        results.append((yield from site._carry_out(procedure)))

    site.world.spawn(task(), site)
    site.world.run(seconds)
    return results[-1]


def make_member(site, position=AFTER_ROUND_1):
    return Member(site.config, position, site._log)


def open_round(site, version="ours"):
    site.Encode(2)
    return OpenRound(site.config, 2, Header(version, steps=PERIOD), site._log)


def store_message(site, author=1, version="ours", token="first", **fields):
    header = Header(version, steps=PERIOD, token=token)._replace(**fields)
    site.world.files[MESSAGES, author][2] = File(header, 7.0)
    return header


def read_log(site):
    return "\n".join(line for *_, line in site.world.lines)


@VERSIONS
def test_a_site_with_a_foreign_model_sends_nothing(version):
    site = make_site()
    record = carry_out(site, open_round(site, version).run(0))
    assert bool(site.world.uploads) == (record is not FORGOTTEN) == (version == "ours")


@VERSIONS
def test_a_message_from_a_foreign_model_does_not_count(version):
    site = make_site()
    store_message(site, version=version)
    record = carry_out(site, open_round(site).run(0))
    assert (1 in record.sites) == (not record.ignored) == (version == "ours")


@VERSIONS
def test_a_restarted_site_replaces_its_message_from_a_foreign_model(version):
    site = make_site()
    store_message(site, author=0, version=version)
    (update,) = carry_out(site, open_round(site).run(0)).deliveries
    assert (update.token == "first") == (version == "ours")


@VERSIONS
def test_a_private_site_skips_no_steps_for_a_message_from_a_foreign_model(version):
    site = make_site(has_budget=True)
    site.Spend = lambda: True
    site.StepsLeft = lambda: 100
    store_message(site, author=0, version=version)
    outcome = carry_out(site, make_member(site).join(PERIOD))
    assert (outcome.position.taken == 2) == (version == "ours")


@VERSIONS
@pytest.mark.parametrize("options", [{}, {"sites": 3, "quorum": 2, "min_sites": 2, "fragments": 2}])
def test_a_round_that_was_decided_for_a_foreign_model_is_not_applied(version, options):
    site = make_site(**options)
    assert carry_out(site, make_member(site).exchange(2 * PERIOD), seconds=3) is None
    store_message(site)
    site.Create(ROUNDS, 2, ROUND_2._replace(before=version))
    site.world.run(60)
    assert (7.0 in site.outer) == (version == "ours")


@VERSIONS
def test_an_observer_does_not_apply_it_either(version):
    site = make_site(wait_for_restart=False)
    site.world.sites[1].boot()
    site.Announce(0, AWAY)
    member = make_member(site)
    carry_out(site, member.join(PERIOD))
    store_message(site)
    site.Create(ROUNDS, 2, ROUND_2._replace(before=version))
    carry_out(site, member.exchange(2 * PERIOD))
    assert (site.outer == (7.0,)) == (version == "ours")


@VERSIONS
@pytest.mark.parametrize("newest", [1, 2])
def test_a_checkpoint_of_a_foreign_model_gives_way_to_a_snapshot(version, newest):
    site = make_site()
    record = site.world.history[1]
    if newest == 2:
        record = ROUND_2
        site.Create(ROUNDS, 2, record)
    site.world.files[SNAPSHOTS, 1][newest] = File(Header(record.version), (9.0,))
    carry_out(site, make_member(site, AFTER_ROUND_1._replace(version=version)).join(PERIOD))
    assert (site.outer == (9.0,)) == (version == "foreign")


@VERSIONS
def test_a_plan_for_a_foreign_model_is_not_followed(version):
    site = make_site(slices=2)
    store_message(site)
    site.Create(f"{SLICES}/2/{PLANS}", 1, ROUND_2._replace(before=version, attempt=1))
    record = carry_out(site, open_round(site).run(0))
    assert record.before == "ours"
    assert (record.attempt == 1) == (version == "ours")


def test_a_site_proposes_again_if_the_winning_plan_is_gone():
    site = make_site(slices=2)

    def lose_once(*request):
        del site.Create
        return False

    site.Create = lose_once
    assert carry_out(site, open_round(site).run(0)).sites == [0]


@pytest.mark.parametrize("is_same_proposal", [True, False])
def test_a_record_of_an_earlier_start_answers_no_announcement(is_same_proposal):
    class RacingSite(Site):
        def Create(self, folder, number, record):
            if number == 2 and not is_same_proposal:
                record = record._replace(version="earlier")
            super().Create(folder, number, record)
            return False

    site = make_site(RacingSite)
    site.Announce(1, 2)
    carry_out(site, open_round(site).run(0))
    assert (1 not in site.Announced()) == is_same_proposal


def test_a_message_that_is_rewritten_during_a_round_counts_with_its_new_token():
    site = make_site(sites=3, initial_sites=3)
    site.Announce(2, 2)
    store_message(site)
    assert carry_out(site, open_round(site).run(0), seconds=3) is None
    store_message(site, token="second")
    assert site.world.run(60).history[2].deliveries[1].token == "second"


@pytest.mark.parametrize("token", ["first", "second"])
def test_only_the_rejected_copy_of_a_message_stays_out(token):
    site = make_site(slices=2)
    inbox = Inbox(site.config, 2, FORGOTTEN, "ours", site._log)
    carry_out(site, inbox.accepts([UPDATE], Summed(fault="it is damaged")))
    store_message(site, token=token)
    carry_out(site, inbox.fetch([1]))
    assert (1 in inbox.members()) == (token == "second")

    # Here another site has found the first copy invalid, and says so in the next plan.
    inbox = Inbox(site.config, 2, FORGOTTEN, "ours", site._log)
    carry_out(site, inbox.fetch([1]))
    site.Create(f"{SLICES}/2/{PLANS}", 2, Round([0], ignored=[(1, 2)]))
    plan = ROUND_2._replace(sites=[1], attempt=1)
    carry_out(site, slices.Averaging(site.config, 2, plan, site._log).run(inbox, 0))
    assert (1 in inbox.members()) == (token == "second")


@pytest.mark.parametrize(
    ("options", "recorded_token", "message", "is_accepted"),
    [
        ({"quorum": 1}, "first", {}, True),
        ({"quorum": 1}, "first", {"token": "second"}, False),
        ({}, "first", {"token": "second"}, True),
        ({}, "first", {"token": "second", "steps": 1}, False),
        ({}, "", {}, True),
        ({}, "", {"version": "foreign"}, False),
    ],
)
def test_a_message_that_is_replaced_after_its_round_is_noticed(
    options, recorded_token, message, is_accepted
):
    site = make_site(**options)
    store_message(site, **message)
    record = ROUND_2._replace(deliveries=[UPDATE._replace(token=recorded_token)])
    summed = carry_out(site, recovery.sum_round(site.config, 2, record))
    assert summed.fault == ("" if is_accepted else "site 1 has another message for round 2")


def test_a_weight_that_only_some_sites_declare_is_dropped():
    site = make_site()
    store_message(site, weight=900.0)
    assert [x.weight for x in carry_out(site, open_round(site).run(0)).deliveries] == [1, 1]


def test_a_site_ends_if_its_store_damages_every_message():
    site = make_site()
    site.ReadBack = lambda number: "it is damaged"
    assert "damaged 5 times" in carry_out(site, make_member(site).exchange(2 * PERIOD)).error
    assert 2 not in site.world.history


def test_a_site_ends_if_it_computes_another_outer_step():
    site = make_site()
    store_message(site)
    site.Create(ROUNDS, 2, ROUND_2._replace(sketch=[TOLERANCE, 8.0]))
    outcome = carry_out(site, make_member(site).exchange(2 * PERIOD))
    assert "compare their outer optimizers" in outcome.error
    assert site.outer == site.zeros


@pytest.mark.parametrize(("version", "damage"), [("ours", "arrays"), ("foreign", "")])
def test_an_unreadable_or_foreign_snapshot_gives_way_to_another(version, damage):
    site = make_site(sites=3)
    site.world.files[SNAPSHOTS, 1][1] = File(Header(version), (666.0,), damage)
    site.world.files[SNAPSHOTS, 2][1] = File(Header("ours"), (9.0,))
    carry_out(site, make_member(site, Position(is_lost=True)).join(0))
    assert site.outer == (9.0,)
    assert ("the outer state of site 1 is ignored" in read_log(site)) == bool(damage)


def test_a_returning_site_does_not_repeat_the_steps_of_its_uncounted_message():
    site = make_site(round_seconds=6.0, quorum=1)
    store_message(site)
    store_message(site, author=0, token="late", step=11)
    site.Create(ROUNDS, 2, ROUND_2._replace(sites=[1], counted=[1, 2]))
    assert carry_out(site, make_member(site).join(PERIOD)).step == 11


def test_a_site_that_is_ahead_of_a_restored_folder_publishes_its_model():
    site = make_site()
    site.outer = (9.0,)
    carry_out(site, make_member(site, Position(2, 2 * PERIOD, "newer")).join(2 * PERIOD))
    other = site.world.sites[1]
    other.boot()
    assert carry_out(other, make_member(other).join(PERIOD)).position.version == "newer"
    assert other.outer == (9.0,)


def test_a_site_that_now_waits_for_restarts_is_no_observer():
    site = make_site()
    site.world.sites[1].boot()
    site.Announce(0, AWAY)
    assert carry_out(site, observers.is_away(site.config)) is False


def test_a_training_that_another_site_has_extended_is_rejected():
    site = make_site()
    site.Create(ROUNDS, 7, Round([1]))
    with pytest.raises(Refused, match="has extended the training"):
        carry_out(site, make_member(site).join(PERIOD))


def test_a_folder_without_its_rounds_is_rejected():
    site = make_site()
    site.Remove(ROUNDS, 2, None)
    config = site.config
    lost = Position(is_lost=True)
    procedures = [
        make_member(site, lost).join(0),
        recovery.Recovery(config, lost, 0, 0, site._log, False).run(),
        restart.check_checkpoint(config, restart.LoopCheckpoint(PERIOD, 1), may_catch_up=False),
        restart.check_checkpoint(config, restart.LoopCheckpoint(PERIOD + 1), may_catch_up=False),
    ]
    for procedure in procedures:
        with pytest.raises(Refused, match="has no round|has lost (its|their) rounds"):
            carry_out(site, procedure)

    timed = config._replace(round_seconds=6.0)
    carry_out(
        site,
        restart.check_checkpoint(timed, restart.LoopCheckpoint(PERIOD + 1), may_catch_up=False),
    )


def make_first_site():
    config = ProtocolConfig(0, 2, PERIOD, 6 * PERIOD, deadline_seconds=10, pauses=(0.5, 1.0))
    site = World(config._replace(min_sites=2, awaits_partner=True)).sites[0]
    site.boot()
    return site


def test_a_private_site_without_a_partner_ends_before_it_sends_anything():
    site = make_first_site()
    outcome = carry_out(site, make_member(site, Position(0, 0, "")).join(0))
    assert "no other site came" in outcome.error
    assert not site.world.uploads


def test_a_partner_that_runs_and_has_not_registered_does_not_count():
    site = make_first_site()
    site.world.sites[1].boot()
    outcome = carry_out(site, make_member(site, Position(0, 0, "")).join(0), 120)
    assert outcome is None
