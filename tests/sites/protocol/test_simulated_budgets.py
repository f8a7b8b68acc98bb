"""Under seeded faults, the ledger of a site never counts fewer steps than have left it."""

import math
import os
from collections import Counter

import pytest
from site_schedules import schedule
from site_simulation import PERIOD, Site, World

from jaxdist.dp_sgd.budget import Budget
from jaxdist.dp_sgd.ledger import Entry, Ledger, count_ledger_steps, merge_entries
from jaxdist.sites.protocol import retirement
from jaxdist.sites.protocol.config import ProtocolConfig

SCHEDULES = int(os.environ.get("SCHEDULES", "300"))


class PrivateSite(Site):
    """Has the real budget, and next to it the set of all steps that have gone into its state."""

    def __init__(self, world, config):
        super().__init__(world, config._replace(has_budget=True))
        self.limit = config.steps
        self.forgets = False
        self.ledger = Ledger(1.0, 1e-5, {})
        self.released = set()
        self.checkpoints = [(self.saved, {}, set())]

    @property
    def counted(self):
        return count_ledger_steps(self.ledger.entries).total()

    def start(self, after=0.0):
        if self.world.now > 1500:  # Nobody starts it any more.
            return self.kill()
        return super().start(after)

    def _live(self):
        if self.forgets:  # It has an older checkpoint, or its run folder is gone.
            del self.checkpoints[self.world.draw.randint(1, len(self.checkpoints)) :]
        (self.saved, seen, self.inside) = self.checkpoints[-1]
        start = self.world.name()
        left = self.limit - count_ledger_steps(merge_entries(self.ledger.entries, seen)).total()
        seen = {**seen, start: Entry("", 0, 0.1, 1.0, 1.0, 1)}
        self.budget = Budget(self.ledger, seen, start, left, lambda x: setattr(self, "ledger", x))
        sent = yield from self._carry_out(retirement.count_sent_steps(self.config))
        assert sent <= self.counted, "the ledger counts too little for the shared folder"
        yield from super()._live()

    def _take_step(self):
        self.budget.take(1)
        assert (self.life, self.step) not in self.inside, "the noise repeats"
        self.inside = {*self.inside, (self.life, self.step)}
        super()._take_step()

    def _save(self, outcome):
        super()._save(outcome)
        self.checkpoints.append((self.saved, self.budget.seen, self.inside))

    def StepsLeft(self):
        return self.budget.steps_left

    def Spend(self):
        return self.budget.spend()

    def Encode(self, number):
        self.memory[number]["inside"] = self.inside
        return super().Encode(number)

    def Send(self, number, header, other):
        self.released |= self.memory[number]["inside"]
        assert len(self.released) <= self.counted, "the ledger counts too little"
        assert self.counted <= self.limit, "the budget is exceeded"
        return super().Send(number, header, other)


def checked(seed):
    world = schedule(seed, PrivateSite)
    config = world.config
    if config.round_seconds or not config.keeps_outer or config.sites > 8:
        return Counter()
    for site in world.sites:
        site.limit = world.draw.choice(
            [world.draw.randint(0, config.steps), config.steps, math.inf, math.inf]
        )
        site.forgets = world.draw.random() < 0.5
        site.config = site.config._replace(saves_outer=True)
    world.run(8000)
    staying = [x for x in world.sites if not x.has_left]
    retired = {site for _, site, line in world.lines if "budget is spent" in line}
    if not any(x.result for x in staying):
        assert sum(x.config.site not in retired for x in staying) < config.min_sites, "no progress"
        assert all(x.errors for x in staying), "a site waits forever"
        return Counter(too_few=1)
    assert all(x.result for x in staying), "a site lacks the final model"
    assert world.seen["drift"] or len({x.result.outer for x in staying}) == 1, "two models"
    return Counter(retired=bool(retired), killed=bool(world.seen["kill"]))


@pytest.mark.essential
@pytest.mark.slow
def test_no_site_sends_more_than_its_ledger_says_and_all_get_the_final_model():
    seen = sum(map(checked, range(SCHEDULES)), Counter())
    assert all(seen[kind] > SCHEDULES / 50 for kind in ("retired", "killed", "too_few")), seen


def forgets_its_checkpoint(self):
    self.budget.seen = {self.budget.start: self.budget.seen[self.budget.start]}
    return self.budget.spend()


@pytest.mark.medium
def test_a_ledger_that_forgets_the_unsent_steps_of_a_checkpoint_is_caught(monkeypatch):
    monkeypatch.setattr(PrivateSite, "Spend", forgets_its_checkpoint)
    with pytest.raises(AssertionError, match="counts too little"):
        [checked(seed) for seed in range(SCHEDULES)]


@pytest.mark.parametrize("seconds", [10.0, 14.0, 21.0, 27.0, 33.0])
def test_a_site_that_is_killed_while_it_trains_or_waits_still_affords_every_round(seconds):
    world = World(ProtocolConfig(0, 2, PERIOD, 5 * PERIOD, min_sites=2), kind=PrivateSite)
    world.latency = 1e-3
    world.sites[1].step_seconds = 3.0
    for site in world.sites:
        site.start()
    world.run(seconds).sites[0].start()
    assert [(x.result.step, x.counted) for x in world.run().sites] == [(20, 20)] * 2


def test_the_warning_of_an_unused_site_names_its_budget():
    world = World(ProtocolConfig(0, 2, PERIOD, 5 * PERIOD), kind=PrivateSite)
    world.sites[1].limit = 0
    for site in world.sites:
        site.start()
    *_, warning = (line for _, site, line in world.run().lines if site == 0)
    assert "has not seen the data of site 1" in warning
    assert warning.endswith("needs a larger epsilon and total_epsilon")


def test_a_site_that_waits_for_one_site_is_told_that_another_has_no_budget():
    world = World(ProtocolConfig(0, 3, PERIOD, 5 * PERIOD, min_sites=3), kind=PrivateSite)
    world.sites[1].limit = 0
    for site in world.sites[:2]:
        site.start()
    (waiting,) = (line for _, _, line in world.run(60).lines if "waiting for site 2" in line)
    assert waiting.endswith("the privacy budget of site 1 is spent")


@pytest.mark.parametrize("missing_steps", [PERIOD, 2 * PERIOD])
@pytest.mark.parametrize("delay", [0, 2])
def test_a_budget_that_lacks_only_the_last_round_stops_nobody(missing_steps, delay):
    config = ProtocolConfig(0, 2, PERIOD, 6 * PERIOD, min_sites=2, delay=delay)
    world = World(config, kind=PrivateSite)
    world.sites[1].limit -= missing_steps
    for site in world.sites:
        site.start()
    sites = world.run(3000).sites
    if missing_steps > PERIOD:
        assert not any(x.result for x in sites)
        return
    assert [x.result.step for x in sites] == [config.steps] * 2
    assert sites[0].result.outer == sites[1].result.outer
    assert not any("fewer sites than" in line for _, _, line in world.lines)
