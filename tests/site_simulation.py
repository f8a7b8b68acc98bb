"""Drives the real protocol of many sites with a store in memory, a virtual clock and seeded faults.

A model is one number. Each local step of each site adds a number of its own, so that the final model shows
whether the updates have counted as the records say. `python tests/site_simulation.py SEED` replays one.
"""

import heapq
import itertools
import math
import random
import sys
from collections import Counter, defaultdict
from typing import NamedTuple

from jaxdist import topology
from jaxdist.joint.protocol import requests
from jaxdist.joint.protocol.member import Member
from jaxdist.joint.protocol.records import Metadata, Report, Verdict
from jaxdist.joint.protocol.requests import MESSAGES, REPORTS, ROUNDS, SNAPSHOTS, Summed
from jaxdist.joint.protocol.rules import Position, Rules

MODES = "lockstep", "averaging", "gossip", "quorum", "timed", "timed quorum"
FAULTS = "kill", "leave", "stop", "freeze", "outage", "damage", "drift"
PERIOD, TOLERANCE, LIMIT_SECONDS = 4, 1e-6, 20_000.0


class File(NamedTuple):
    """A message or a snapshot; `damage` is "head", "arrays" or empty."""

    stamp: Metadata
    value: float
    damage: str = ""


class Saved(NamedTuple):
    """A checkpoint: the outer model, and the sum of the local steps since then."""

    position: Position = Position()
    step: int = 0
    outer: float = 0.0
    delta: float = 0.0


class World:
    """The store, the clock and the sites."""

    def __init__(self, rules, seed=0, *, stop_at=math.inf):
        self.rules, self.draw, self.stop_at = rules, random.Random(seed), stop_at
        self.now, self.outage_until, self.latency = 0.0, 0.0, 0.1
        self.files, self.announced = defaultdict(dict), {}
        # All that was ever written: the first record of each round, and the messages by their tokens.
        self.history, self.sent = {}, {}
        self.lines, self.seen = [], Counter()
        self.sites = [Site(self, rules._replace(site=i)) for i in range(rules.sites)]
        self._queue, self._order = [], itertools.count()

    def spawn(self, task, site=None, *, after=0.0):
        """Starts a generator that yields seconds. It pauses and dies with its site."""
        heapq.heappush(
            self._queue, (self.now + after, next(self._order), task, site, site and site.life)
        )

    def run(self, seconds=LIMIT_SECONDS):
        """Runs until nothing is left to do, or for some time."""
        end = self.now + seconds
        while self._queue and self._queue[0][0] < end:
            self.now, _, task, site, life = heapq.heappop(self._queue)
            if site and site.life != life:
                continue
            blocked = site and max(site.frozen_until, self.outage_until) - self.now
            if (delay := blocked if site and blocked > 1e-9 else next(task, None)) is not None:
                self.spawn(task, site, after=delay)
        return self

    def name(self):
        """A new token or version."""
        return f"n{next(self._order)}"


class Site:
    """The process of a site. Each method that is named like a request answers it."""

    def __init__(self, world, rules):
        self.world, self.rules, self.saved = world, rules, Saved()
        self.life, self.is_up, self.has_left, self.result = 0, False, False, None
        self.frozen_until, self.to_damage, self.step_seconds = 0.0, "", 1.0
        self.errors, self.verdicts, self.drift = [], {}, 0.0

    def start(self, after=0.0):
        """Kills the process, and starts a new one."""
        self.kill()
        self.world.spawn(self._live(), self, after=after)

    def kill(self):
        """Ends the process with all its threads."""
        self.life, self.is_up = self.life + 1, False

    def _live(self):
        rules, draw = self.rules, self.world.draw
        position, self.step, self.outer, self.delta = self.saved
        self.is_up, self.is_asked_to_stop, self.memory, self.busy = True, False, {}, 0
        self.clock = draw.uniform(-1e5, 1e5), draw.uniform(0.99, 1.01)
        member = Member(
            rules, position, lambda x: self.world.lines.append((self.world.now, rules.site, x))
        )
        outcome = yield from self._carry_out(member.join(self.step))
        while not outcome.is_interrupted:
            assert outcome.step == self.step
            if outcome.verdict:
                self.verdicts[outcome.position.taken] = outcome.verdict
            if outcome.position.is_stopped_early or self.step >= rules.steps:
                yield from self._carry_out(member.finish())
                self.result, self.is_up = Saved(outcome.position, self.step, self.outer), False
                return
            count = rules.period - self.step % rules.period
            if rules.round_seconds:
                count = min(
                    max(int(outcome.seconds / self.step_seconds), 1), rules.steps - self.step
                )
            for _ in range(count):
                if self.step % 6 == 0:
                    self._save(outcome)
                self.delta += 2 + math.sin(1000 * rules.site + self.step)
                self.step += 1
                yield self.step_seconds
            outcome = yield from self._carry_out(member.exchange(self.step))
        if self.step < rules.steps:
            self._save(outcome)
        self.errors += [outcome.error] * bool(outcome.error)
        self.start(after=draw.uniform(5, 60))

    def _save(self, outcome):
        self.saved = Saved(outcome.position, self.step, self.outer, self.delta)

    def _carry_out(self, procedure):
        answer, world = None, self.world
        while True:
            try:
                request = procedure.send(answer)
            except StopIteration as end:
                return end.value
            kind = type(request)
            if kind is requests.Pause:
                yield request.seconds
            elif kind is not requests.Now:
                yield world.draw.random() * world.latency
            while kind is requests.Flush and self.busy:
                yield 1.0
            if kind is list:
                answer = [getattr(self, type(x).__name__)(*x) for x in request]
            else:
                answer = getattr(self, kind.__name__)(*request)

    def _in_background(self, task):
        def counted():
            yield from task
            self.busy -= 1

        self.busy += 1
        self.world.spawn(counted(), self)

    def Now(self):
        return self.clock[0] + self.clock[1] * self.world.now

    def NewName(self):
        return self.world.name()

    def IsRunning(self, site):
        return self.world.sites[site].is_up

    def Numbers(self, folder, site):
        if folder == SNAPSHOTS and site is None:
            return sorted(
                x for (name, x), files in self.world.files.items() if name == folder and files
            )
        return sorted(self.world.files[folder, site])

    def Read(self, folder, number, site):
        file = self.world.files[folder, site].get(number)
        if type(file) is File:
            return "it is damaged" if file.damage == "head" else file.stamp
        return file

    def Create(self, folder, number, record):
        if folder == ROUNDS:
            self.world.history.setdefault(number, record)
        return self.world.files[folder, None].setdefault(number, record) is record

    def WriteReport(self, number, report):
        self.world.files[REPORTS, self.rules.site][number] = report

    def Remove(self, folder, before, site):
        files = self.world.files
        files[folder, site] = {n: x for n, x in files[folder, site].items() if n >= before}

    def Announce(self, site, number):
        self.world.announced[site] = number

    def Announced(self):
        return {site: n for site, n in self.world.announced.items() if n is not None}

    def InBackground(self, procedure):
        self._in_background(self._carry_out(procedure))

    def Evaluate(self, earlier, best):
        # The sites disagree about when to stop.
        is_enough = self.step >= self.world.stop_at + PERIOD * (self.rules.site % 2)
        return Report({"model": self.outer}, {"stop": is_enough})

    def Judge(self, step, reports, earlier):
        models = {site: x.sums["model"] for site, x in reports.items() if x.sums}
        votes = [x.votes["stop"] for x in reports.values() if x.votes]
        return Verdict(
            step, {f"model/{k}": x for k, x in models.items()}, stop=bool(votes) and all(votes)
        )

    def Pause(self, seconds):
        return self.is_asked_to_stop

    def Flush(self):
        pass

    def Encode(self):
        self.message = self.delta + (0 if self.rules.keeps_outer else self.outer)
        return self.saved.step

    def Send(self, number, stamp, other):
        world, site = self.world, self.rules.site
        file = File(stamp._replace(token=world.name(), size_bytes=8), self.message)
        self.memory[site, number] = file
        world.files[MESSAGES, site][number] = file._replace(damage=self.to_damage)
        world.sent[file.stamp.token], self.to_damage = file._replace(damage=self.to_damage), ""
        return file.stamp

    def ReadBack(self, number):
        file = self.world.files[MESSAGES, self.rules.site].get(number)
        return "it is damaged" if file is None or file.damage else ""

    def Sum(self, updates, step, is_replay):
        total, stamps = 0.0, []
        for x in updates:
            file = self.memory.get(x[:2])
            if file is None or file.stamp.token != x.token:
                file = self.world.files[MESSAGES, x.site].get(x.number)
            if file is None or file.damage:
                return Summed(stamps=stamps, fault="it is damaged" if file else "it is missing")
            total += x.weight * file.value
            stamps.append(file.stamp)
        before = (self.next if is_replay else self.outer) * self.rules.keeps_outer
        self.next, self.drift = before + total / sum(x.weight for x in updates) + self.drift, 0.0
        return Summed([TOLERANCE, self.next], stamps)

    def Release(self, counts):
        self.memory = {}

    def Apply(self, step, schedules):
        self.outer, self.delta, self.step = self.next, 0.0, max(step, self.step)

    def Load(self, number, site):
        file = (
            File(None, self.outer)
            if site is None
            else self.world.files[SNAPSHOTS, site].get(number)
        )
        if file is None:
            return Summed(fault="it is missing")
        self.next = file.value
        return Summed([TOLERANCE, file.value])

    def Adopt(self, step, schedules):
        self.Apply(step, schedules)
        return True

    def StoreSnapshot(self, number, version, has_schedules):
        def uploads(file):
            yield 3.0
            self.world.files[SNAPSHOTS, self.rules.site][number] = file

        assert self.rules.keeps_outer or not self.delta, "the outer model is gone"
        self._in_background(uploads(File(Metadata(version), self.outer)))


def strike(world, kind, site):
    """A task that is one fault."""
    draw = world.draw
    staying = sum(not x.has_left for x in world.sites)
    if not site.is_up or (kind == "leave" and staying <= world.rules.min_sites):
        return
    world.seen[kind] += 1
    seconds = draw.choice([2, 10, 50, 300]) * draw.random()
    match kind:
        case "kill":
            site.start(after=seconds)
        case "leave":
            site.kill()
            site.has_left = True
        case "stop":
            site.is_asked_to_stop = True
        case "freeze":
            site.frozen_until = world.now + seconds
        case "outage":
            world.outage_until = world.now + seconds
        case "damage":
            site.to_damage = draw.choice(["head", "arrays"])
        case "drift" if world.rules.keeps_outer and world.seen[kind] == 1:
            site.drift = 10 * TOLERANCE
    yield 0.0


def schedule(seed):
    """A world with random settings and faults, which has not run yet."""
    draw, mode = random.Random(seed), MODES[seed % len(MODES)]
    sites = 64 if seed % 167 == 0 else draw.choice([2, 2, 2, 3, 3, 3, 4, 4, 5, 8])
    rounds = 3 if sites > 8 else draw.randint(2, 10)
    rules = Rules(0, sites, PERIOD, PERIOD * rounds)._replace(
        deadline_seconds=draw.choice([0.0, 3.0, 20.0, 100.0]),
        quorum=draw.randint(1, sites - 1) if "quorum" in mode else None,
        round_seconds=6.0 if "timed" in mode else None,
        topology=topology.ring(sites) if mode == "gossip" else None,
        keeps_outer=mode not in ("gossip", "averaging"),
        min_sites=draw.choice([1, draw.randint(1, sites)]),
        has_votes=draw.random() < 0.2,
        snapshots=draw.choice([1, 2, 8]),
        pauses=(0.5, 5.0),
    )
    world = World(rules, seed, stop_at=draw.uniform(0, 2 * rules.steps))
    has_weights, every = draw.random() < 0.5, draw.choice([(), (), (PERIOD,), (10,)])
    for site in world.sites:
        weight = has_weights * draw.choice([1.0, 10.0, 900.0])
        site.rules = site.rules._replace(
            weight=weight, evaluate_every=every * (draw.random() < 0.9)
        )
        site.step_seconds = draw.choice([1.0, 1.0, 1.2, 3.0])
        site.start(after=draw.choice([1, 1, 1, 10, 100]) * draw.random())
    for _ in range(draw.choice([0, 2, 4, 8, 16])):
        fault = strike(world, draw.choice(FAULTS), draw.choice(world.sites))
        world.spawn(fault, after=draw.uniform(0, 15 * rounds))
    return world


if __name__ == "__main__":
    replayed = schedule(int(sys.argv[1])).run(2000)
    print(replayed.rules, dict(replayed.seen), sep="\n")
    for when, number, line in replayed.lines:
        print(f"{when:8.1f} s  site {number}: {line}")
