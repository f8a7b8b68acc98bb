"""Who waits for whom, and for how long. Sites are simulated, a step takes a second, and a round has four."""

import itertools
import re

import pytest
from site_simulation import PERIOD, Site, World, change

from jaxdist.sites.protocol.config import ProtocolConfig
from jaxdist.sites.protocol.requests import MESSAGES, ROUNDS, SNAPSHOTS, ReduceSlice, Send
from jaxdist.utils.result_warnings import WarningMessage


def started(sites=3, rounds=5, *, late=(), speeds=(), kind=Site, latency=0.001, **options):
    world = World(
        ProtocolConfig(0, sites, PERIOD, PERIOD * rounds, pauses=(0.1, 0.5), **options), kind=kind
    )
    world.latency = latency
    for number, site in enumerate(world.sites):
        site.step_seconds = dict(speeds).get(number, 1.0)
        site.start(after=dict(late).get(number, 0.0))
    return world


def members(world):
    return [x.sites for x in world.history.values()]


def lines(world, site):
    return [
        f"warning: {line}" if isinstance(line, WarningMessage) else line
        for _, number, line in world.lines
        if number == site
    ]


@pytest.mark.parametrize("options", [{}, {"round_seconds": 4.5}], ids=str)
def test_a_site_that_is_gone_is_waited_for_once(options):
    world = started(deadline_seconds=100, **options).run(6)
    world.sites[2].kill()
    assert members(world.run())[:3] == [[0, 1, 2], [0, 1], [0, 1]]
    assert 120 < world.now < 130
    assert lines(world, 0).count("step 8: waiting for site 2, up to 100 s") == 1
    assert "warning: site 2 counted in fewer than half of the rounds" in lines(world, 1)


@pytest.mark.parametrize("options", [{}, {"round_seconds": 4.5}, {"delay": 2}], ids=str)
def test_nobody_waits_for_a_loop_that_has_ended_early(options):
    world = started(**options).run(6)
    world.sites[2].ends_its_loop = world.sites[2].has_left = True
    assert members(world.run())[-1] == [0, 1]
    assert longest_pause(world.sites[0]) < 1


def test_loops_that_have_ended_together_wait_for_each_other_when_they_resume():
    world = started(2).run(6)
    for site in world.sites:
        site.ends_its_loop = site.has_left = True
    world.run()
    world.sites[0].start()
    world.sites[1].start(after=100)
    assert members(world.run()) == [[0, 1]] * 5


def test_a_site_does_not_decide_a_round_that_only_its_memory_can_replay():
    world = started(2, speeds={1: 2.0})
    world.sites[1].to_damage = "arrays"
    world.run(5).sites[0].frozen_until = 20
    world.run(5).sites[1].kill()
    assert world.run(2000).sites[0].result
    assert members(world)[0] == [0, 1]


@pytest.mark.parametrize("min_sites", [1, 2])
def test_a_site_asks_for_a_snapshot_if_a_message_is_damaged_after_its_round(min_sites):
    world = started(2, 7, speeds={1: 2.0}, min_sites=min_sites)
    world.run(5).sites[0].frozen_until = 10
    messages = world.run(4).files[MESSAGES, 1]
    messages[1] = messages[1]._replace(damage="arrays")
    assert members(world.run(100))[3:] == [[0, 1]] * 4
    assert "step 4: a message cannot be read: it is damaged" in lines(world, 0)
    assert world.sites[0].result.outer == world.sites[1].result.outer


@pytest.mark.parametrize("options", [{}, {"delay": 2, "has_statistics": True}], ids=str)
def test_all_sites_report_in_each_round_in_which_an_evaluation_is_due(options):
    world = started(rounds=7, evaluate_every=(10,), **options).run()
    evaluations = world.sites[0].evaluations.values()
    assert [(x.step, len(x.metrics)) for x in evaluations] == [(12, 3), (20, 3), (28, 3)]


def test_the_totals_have_the_steps_and_the_examples_of_each_site():
    totals = started(2, examples=7).run().history[5].totals
    assert [(x.steps, x.examples) for x in totals] == [(20, 140)] * 2


def test_only_one_site_uploads_a_whole_final_snapshot():
    world = started().run()
    assert sum(5 in world.files[SNAPSHOTS, site] for site in range(3)) == 1


def test_a_repeated_round_counts_the_bytes_of_its_stored_message():
    sizes = []

    class Counting(Site):
        def _exchange(self, member, previous):
            outcome = yield from super()._exchange(member, previous)
            sizes.append(outcome.metrics["outer_bytes_written"])
            return outcome

    world = started(1, 2, kind=Counting).run(5)
    world.sites[0].start()
    world.run()
    assert sizes == [8, 8, 8]


def test_a_lost_answer_leaves_no_announcement_behind():
    world = started(2, late={1: 15.0}, deadline_seconds=5)
    for site in world.sites:
        site.lost_answers = 100
    assert members(world.run())[-1] == [0, 1]
    assert world.announced == {1: None}


def test_a_site_that_is_back_is_waited_for():
    world = started(2, late={1: 15.0}, speeds={1: 1.5}, deadline_seconds=5).run()
    assert members(world) == [[0], [0], [0, 1], [0, 1], [0, 1]]


def test_a_site_whose_message_was_ignored_is_waited_for_in_the_next_round():
    world = started(2, 2, speeds={0: 2.0})
    world.sites[1].to_damage = "arrays"
    world.run(5).sites[1].frozen_until = 50
    assert members(world.run()) == [[0], [0, 1]]
    assert (
        lines(world, 0)[0] == "step 4: the message of site 1 for round 1 is ignored: it is damaged"
    )


def test_a_quorum_waits_for_a_slow_site_only_in_the_last_round():
    """Without latency the fast sites send at the same time, so neither is late."""
    world = started(speeds={2: 2.4}, quorum=2, latency=0).run(19)
    assert members(world) == [[0, 1]] * 4
    assert [x.weight for x in world.history[3].deliveries] == pytest.approx([3 / 7, 3 / 7, 1 / 7])
    assert members(world.run())[4:] == [[0, 1, 2]]


class WithAnotherModel(Site):
    """Site 2 claims to have started each round from a model that no other site has."""

    def Send(self, number, header, other):
        if self.config.site == 2:
            header = header._replace(version="another")
        return super().Send(number, header, other)


def test_a_late_message_that_started_from_another_model_is_ignored():
    """The message for round 1 counts, because the version of the initial model is unknown."""
    world = started(rounds=8, speeds={2: 2.4}, quorum=2, kind=WithAnotherModel, latency=0).run(23)
    assert [x.site for x in world.history[5].deliveries] == [0, 1]
    assert (
        "step 20: the message of site 2 for round 3 is ignored: it started from another model"
        in lines(world, 0)
    )


def test_all_sites_are_warned_if_the_model_has_never_seen_the_data_of_one():
    world = started(2, late={1: 100.0}, quorum=1).run()
    for site in (0, 1):
        *_, summary, warning = lines(world, site)
        assert summary.endswith("from the data of site 0 (5 of 5 rounds, 100.0% of the weight)")
        assert warning.startswith("warning: the model has not seen the data of site 1")


def test_below_the_minimum_sites_say_for_whom_they_wait_and_end_and_resume():
    world = started(late={2: 100.0}, quorum=1, min_sites=3, deadline_seconds=30).run(36)
    assert not world.history
    assert lines(world, 0)[0].startswith("step 4: waiting for site 2, because")
    assert "site 2 did not come within 30 s" in world.sites[0].errors[0]
    assert members(world.run()) == [[0, 1, 2]] * 5


def test_a_site_that_wakes_up_after_its_round_was_removed_decides_nothing():
    world = started(2, 40, quorum=1, snapshots=2).run(2)
    world.sites[1].frozen_until = 100
    world.run(108)
    assert min(world.files[ROUNDS, None]) > 15
    assert len(world.files[MESSAGES, 0]) < 6
    assert world.sites[1].step > 90


@pytest.mark.parametrize(
    ("start", "frozen", "most_late"), [(0, 0, 0), (25, 0, 1), (100, 0, 2), (0, 175, 2)]
)
def test_timed_rounds_stay_in_step_without_a_common_clock(start, frozen, most_late):
    """The steps of the slow site are so long that it ends a round much more than the grace too early."""
    world = started(
        2, 50, late={0: start}, speeds={0: 3.0, 1: 9.0}, quorum=1, round_seconds=60
    ).run(70)
    world.sites[0].frozen_until = world.now + frozen
    *_, before, last = world.run().history.values()
    assert last.totals[0].late <= most_late
    assert last.totals[1].late == 0
    assert before.sites == last.sites == [0, 1]
    assert [x.weight for x in before.deliveries] == pytest.approx([0.75, 0.25], abs=0.02)


def test_a_round_that_is_as_long_as_the_training_is_warned_of():
    assert "averaged their models only 1 time;" in lines(started(round_seconds=60).run(), 0)[-1]


class OnSlowLink(Site):
    def duration(self, request):
        return 3.2 if type(request) is Send else 0.001


def longest_pause(site):
    return max(b - a for a, b in itertools.pairwise(site.stepped_at)) - site.step_seconds


def test_a_site_that_waits_names_a_delay_with_which_it_does_not():
    world = started(2, 20, fragments=2, delay=2, kind=OnSlowLink).run()
    (delay,) = re.findall(r"delay=(\d+) would be enough", " ".join(lines(world, 0)))
    assert longest_pause(world.sites[0]) > 1
    world = started(2, 20, fragments=2, delay=int(delay), kind=OnSlowLink).run()
    assert longest_pause(world.sites[0]) < 0.1
    assert not [line for line in lines(world, 0) if "delay" in line]


@pytest.mark.parametrize(("period", "fragments", "delay"), [(4, 2, 2), (2, 1, 1), (2, 3, 5)])
def test_a_site_that_waits_names_a_longer_step_with_which_it_does_not(period, fragments, delay):
    def run(step_seconds):
        config = ProtocolConfig(
            0, 2, period, 96, pauses=(0.1, 0.5), fragments=fragments, delay=delay
        )
        world = World(config, kind=OnSlowLink)
        for site in world.sites:
            site.step_seconds = step_seconds
            site.start()
        return world.run()

    (advice,) = [line for line in lines(run(0.5), 0) if "this site waits" in line]
    (factor,) = re.findall(
        r"raise the batch of all sites until a step takes ([\d.]+) times", advice
    )
    assert "If the loss matters more than the time, lower the delay" in advice
    assert longest_pause(run(0.5 * float(factor)).sites[0]) < 0.1
    assert longest_pause(run(0.5 * float(factor) / 1.5).sites[0]) > 0.1


def test_a_link_that_cannot_keep_up_gets_a_period_that_fits_the_steps():
    def run(period, delay):
        config = ProtocolConfig(0, 2, period, 90, pauses=(0.1, 0.5), delay=delay)
        world = World(config, kind=OnSlowLink)
        for site in world.sites:
            site.step_seconds = 0.55
            site.start()
        return world.run()

    advice = " ".join(lines(run(2, 1), 0))
    ((period, delay),) = re.findall(
        r"period=(\d+) with delay=(\d+), which can raise the loss", advice
    )
    assert 90 % int(period) == 0
    assert longest_pause(run(int(period), int(delay)).sites[0]) < 0.1


def test_a_returning_site_says_when_its_update_is_too_short_to_count():
    world = started(3, 20, fragments=2, delay=3, wait_for_restart=False).run(10)
    world.sites[1].start(after=9)
    world.run()
    updates = [x for record in world.history.values() for x in record.deliveries]
    left_out = [x.site for x in updates if x.steps and not x.weight]
    told = [site for site in range(3) for x in lines(world, site) if "has fewer steps" in x]
    assert told == left_out != []


@pytest.mark.parametrize("seconds", [20, 24])
def test_a_site_that_pauses_and_then_compiles_is_not_taken_for_a_slow_link(seconds):
    world = started(2, 20, fragments=2, delay=2).run(seconds)
    world.sites[1].frozen_until = world.now + 20
    world.run(24)
    world.sites[1].frozen_until = world.now + 10
    world.run()
    assert longest_pause(world.sites[0]) > 10
    assert not [line for line in lines(world, 0) if "delay" in line]


@pytest.mark.parametrize("slices", [0, 3])
def test_every_step_counts_once_whenever_a_streaming_site_is_killed(slices):
    wanted = [sum(change(x, n) for x in range(3) for n in range(sent)) / 3 for sent in (13, 17)]
    for seconds in range(1, 25):
        world = started(3, 6, fragments=2, delay=7, slices=slices, kind=OnSlowLink).run(seconds)
        world.sites[1].start(after=5)
        assert [x.result.outer for x in world.run().sites] == [pytest.approx(wanted)] * 3


def test_a_slow_site_in_a_quorum_sends_all_its_fragments_and_holds_nobody_up():
    world = started(2, 40, speeds={1: 2.0}, quorum=1, fragments=2, delay=3).run(150)
    late = {n % 2 for n, x in world.history.items() for update in x.deliveries if update.number < n}
    assert late == {0, 1}
    assert longest_pause(world.sites[0]) < 0.1


def test_one_site_takes_over_the_slice_of_an_owner_that_hangs():
    class Hanging(Site):
        def duration(self, request):
            return 100 if type(request) is ReduceSlice and self.config.site == 1 else 0.001

    world = started(5, slices=5, kind=Hanging).run(7)
    assert members(world) == [[0, 1, 2, 3, 4]]
    assert [site for _, site, line in world.lines if "takes over a slice of site 1" in line] == [2]


@pytest.mark.parametrize("down", [0.1, 9.0, 22.5])
@pytest.mark.parametrize(
    "options", [{}, {"slices": 3}, {"fragments": 2, "delay": 6}, {"quorum": 2}], ids=str
)
def test_nobody_waits_for_a_site_that_dies_or_catches_up(options, down):
    world = started(3, 24, wait_for_restart=False, **options).run(18)
    world.sites[2].start_seconds = 15
    world.sites[2].start(after=down)
    world.run(74)
    assert [0, 1] in members(world)
    assert set().union(*(x.members() for x in [*world.history.values()][-2:])) == {0, 1, 2}
    assert longest_pause(world.sites[0]) < 1


def test_a_training_grows_from_two_sites_to_five_and_shrinks():
    options = {"initial_sites": 2, "wait_for_restart": False, "slices": 5, "snapshot_parts": 5}
    world = started(5, 30, late={2: 10.0, 3: 30.0, 4: 50.0}, **options).run(80)
    assert [world.files[SNAPSHOTS, x][16].header.parts for x in range(5)] == [[x] for x in range(5)]
    for site in world.sites[1:4]:
        site.kill()
    assert [n for n, _ in itertools.groupby(map(len, members(world.run())))] == [2, 3, 4, 5, 2]
    assert longest_pause(world.sites[0]) < 1
    assert world.sites[0].result.outer == world.sites[4].result.outer


@pytest.mark.parametrize("delay", [1, 4, 7])
def test_a_site_that_drifts_is_repaired_although_sketches_travel_late(delay):
    for drifting in range(3):
        world = started(3, 16, fragments=2, delay=delay, snapshot_parts=3)
        world.sites[drifting].drift = 1e-5
        assert len({x.result.outer for x in world.run().sites}) == 1
        assert any("gets other parameters" in line for *_, line in world.lines)


def test_a_further_site_that_comes_too_late_is_warned_and_one_that_never_comes_is_not_missed():
    world = started(2, late={1: 100.0}, initial_sites=1).run()
    assert [any("has not seen" in line for line in lines(world, x)) for x in (0, 1)] == [
        False,
        True,
    ]


@pytest.mark.parametrize("options", [{}, {"slices": 3}, {"fragments": 2, "delay": 2}], ids=str)
def test_a_round_does_not_list_the_rounds_before_it(options):
    listed = []

    class Counting(Site):
        def Numbers(self, folder, site):
            listed.extend(self.world.files[folder, site] if folder == ROUNDS else ())
            return super().Numbers(folder, site)

    world = started(rounds=100, snapshots=1000, kind=Counting, **options).run(20)
    listed.clear()
    assert len(world.run(300).history) > 60
    assert not listed


def test_a_site_that_froze_with_all_messages_does_not_decide_a_removed_round():
    created = []

    class Freezing(Site):
        def Sum(self, number, *rest):
            if (self.config.site, number) == (0, 3):
                self.frozen_until = 200
            return super().Sum(number, *rest)

        def Create(self, folder, number, record):
            created.extend([number] * (is_new := super().Create(folder, number, record)))
            return is_new

    world = started(rounds=80, snapshots=3, deadline_seconds=5, speeds={0: 1.1}, kind=Freezing)
    assert 3 not in world.run(199).files[ROUNDS, None]
    assert members(world.run())[-1] == [0, 1, 2]
    assert created == [*range(1, 81)]
