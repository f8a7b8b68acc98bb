"""Drives the real protocol of many sites with a store in memory and a virtual clock.

Each fragment of a model is one number. Each local step of each site adds a number of its own, which depends
on the count of its schedule. With error feedback, a message is rounded to an integer. The world notes what
the sites send and apply, so that tests need not trust the records of the protocol.
"""

import heapq
import itertools
import math
import random
from collections import Counter, defaultdict
from typing import NamedTuple

from jaxdist.errors import Refused
from jaxdist.sites.protocol import observers, requests, restart
from jaxdist.sites.protocol.config import Position
from jaxdist.sites.protocol.member import Member
from jaxdist.sites.protocol.records import EvaluationResult, Header, Report
from jaxdist.sites.protocol.requests import (
    LOCKS,
    MESSAGES,
    REPORTS,
    ROUNDS,
    SLICES,
    SNAPSHOTS,
    Summed,
)

PERIOD = 4
TOLERANCE = 1e-6
LIMIT_SECONDS = 20_000.0
ON_DEVICES = requests.Encode, requests.Sum, requests.Apply, requests.Load, requests.StoreSnapshot
UNINTERRUPTED = (
    *(requests.Now, requests.NewName, requests.Judge, requests.StepsLeft, requests.Spend),
    *(requests.InBackground, requests.Encode, requests.Sketch, requests.Launch, requests.Await),
    *(requests.Release, requests.Apply, requests.Adopt, requests.Evaluate),
)


def change(site, step):
    """What a local step adds to each fragment."""
    return 2 + math.sin(1000 * site + step)


def replaced(values, index, value):
    return (*values[:index], value, *values[index + 1 :])


class File(NamedTuple):
    """A message or a snapshot; `damage` is "head", "arrays" or empty."""

    header: Header
    value: float
    damage: str = ""
    schedule_count: int | None = None


class Upload(NamedTuple):
    """A message that has reached the store, with the local steps in it."""

    site: int
    number: int
    time: float
    steps: frozenset


class Saved(NamedTuple):
    """A checkpoint: the outer model, the local steps since then, and those of them that were sent."""

    position: Position
    step: int
    outer: tuple
    delta: tuple = ()
    sent: tuple = ()
    residual: tuple = ()


class World:
    """The store, the clock and the sites."""

    def __init__(self, config, seed=0, *, stop_at=math.inf, kind=None):
        self.config = config
        self.draw = random.Random(seed)
        self.stop_at = stop_at
        self.now = 0.0
        self.outage_until = 0.0
        self.latency = 0.1
        self.files = defaultdict(dict)
        self.announced = {}
        # All that was ever written: the first record of each round, and the messages by their tokens.
        self.history = {}
        self.sent = {}
        self.uploads = {}  # By token.
        self.applied = set()  # The tokens of the messages that have moved a model.
        self.sliced = {}  # The messages that were averaged for each plan.
        self.opened_at = {}  # When the first site had its message for a round.
        self.lines = []
        self.seen = Counter()
        self.sites = [(kind or Site)(self, config._replace(site=i)) for i in range(config.sites)]
        self._queue = []
        self._order = itertools.count()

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
            blocked_seconds = max(site.frozen_until, self.outage_until) - self.now if site else 0.0
            delay = blocked_seconds if blocked_seconds > 1e-9 else next(task, None)
            if delay is not None:
                self.spawn(task, site, after=delay)
        self.now = end if self._queue else self.now
        return self

    def name(self):
        """A new token or version."""
        return f"n{next(self._order)}"


class Site:
    """The process of a site. Each method that is named like a request answers it."""

    def __init__(self, world, config):
        self.world = world
        self.config = config
        self.zeros = (0.0,) * config.fragments
        self.saved = Saved(Position(), 0, *[self.zeros] * 4)
        self.has_started = False
        self.breaks_off_transfers = False
        self.stepped_at = []
        self.start_seconds = 0.0
        self.save_every = 6
        self.life = 0
        self.is_up = False
        self.has_left = False
        self.result = None
        self.frozen_until = 0.0
        self.to_damage = ""
        self.step_seconds = 1.0
        self.errors = []
        self.evaluations = {}
        self.drift = 0.0
        self.lost_answers = 0
        self.ends_its_loop = False
        self.saves_state = False  # Whether a loop stores `site.state`, or only its step.
        self.steps_taken = set()
        self.residual_changes = {}  # Whether the residual has advanced, by the token of the message.

    def start(self, after=0.0):
        """Kills the process, and starts a new one."""
        self.kill()
        self.world.spawn(self._live(), self, after=after)

    def kill(self):
        """Ends the process with all its threads."""
        self.life = self.life + 1
        self.is_up = False
        self.breaks_off_transfers = False

    def boot(self):
        """Gives a new process its empty memory, its clock and its checkpoint."""
        draw = self.world.draw
        self.has_started = True
        self.pending_exchanges = {}
        self.is_cancelled = False
        self.is_up = True
        self.is_asked_to_stop = False
        self.memory = defaultdict(dict)
        self.busy = 0
        self.clock = draw.uniform(-1e5, 1e5), draw.uniform(0.99, 1.01)
        self._restore(self.saved)

    def _live(self):
        config = self.config
        draw = self.world.draw
        self.boot()
        if not config.wait_for_restart:
            yield from self._carry_out(observers.request_join(config))
        yield self.start_seconds
        member, outcome = yield from self._join_run() if config.saves_outer else self._join_loop()
        while not outcome.is_interrupted:
            assert outcome.step == self.step
            if outcome.evaluation:
                self.evaluations[outcome.position.taken] = outcome.evaluation
            if outcome.position.is_stopped_early or self.step >= config.steps:
                yield from self._carry_out(member.finish())
                self.result = Saved(outcome.position, self.step, self.outer)
                self.is_up = False
                return
            count = min(config.period - (self.step + x) % config.period for x in (0, config.delay))
            if config.round_seconds:
                count = min(
                    max(int(outcome.seconds / self.step_seconds), 1), config.steps - self.step
                )
            for _ in range(count):
                if self.step % self.save_every == 0:
                    self._save(outcome)
                if self.ends_its_loop:
                    yield from self._leave()
                    return
                self._take_step()
                yield self.step_seconds
            outcome = yield from self._exchange(member, outcome)
        if config.saves_outer:
            self._save(outcome)
        if outcome.error:
            self.errors.append(outcome.error)
        self.start(after=draw.uniform(5, 60))

    def _log(self, line):
        self.world.lines.append((self.world.now, self.config.site, line))

    def _restore(self, saved):
        _, self.step, self.outer, self.delta, self.sent, self.residual = saved
        self.schedule_count = self.step
        self.unsent_steps = frozenset()

    def _join_run(self):
        self._restore(self.saved)
        self.breaks_off_transfers = True
        member = Member(self.config, self.saved.position, self._log)
        return member, (yield from self._carry_out(member.join(self.step)))

    def _join_loop(self):
        """Starts as `jd.Site` does, whose checkpoint has only the sum of the outer model and the delta."""
        config = self.config
        saved = self.saved
        rounds = saved.position.taken if self.saves_state else None
        checkpoint = restart.LoopCheckpoint(saved.step, rounds)
        try:
            yield from self._carry_out(
                restart.check_checkpoint(config, checkpoint, may_catch_up=True)
            )
        except Refused as error:
            if "to get the final model" not in str(error):
                raise
            checkpoint = restart.LoopCheckpoint(config.steps)

        is_lost = checkpoint.step > 0 and min(self.Numbers(ROUNDS, None), default=0) > 1
        self._restore(Saved(Position(), 0, *[self.zeros] * 4))
        self.breaks_off_transfers = True
        member = Member(config, Position(is_lost=is_lost), self._log)
        outcome = yield from self._carry_out(member.join(0))
        action = restart.choose_action(config, checkpoint, outcome.position, may_be_global=False)
        if outcome.is_interrupted or action is restart.Action.REPLACE:
            return member, outcome

        self.world.seen[action.name] += bool(saved.step)
        assert saved.position.taken == outcome.position.taken, (
            "a loop keeps a model of another round"
        )
        member.keep_progress()
        self.step = self.schedule_count = saved.step
        self.delta = saved.delta
        outcome = outcome._replace(step=saved.step)
        if action is restart.Action.EXCHANGE:
            self._note_what_to_send()
            outcome = yield from self._exchange(member, outcome)
        return member, outcome

    def _exchange(self, member, previous):
        before = self._checkpoint(previous)
        outcome = yield from self._carry_out(member.exchange(self.step))
        if outcome.is_interrupted and self.saves_state and not self.config.saves_outer:
            self.saved = before  # `sync` returns the model that it was given.
        return outcome

    def _leave(self):
        self.breaks_off_transfers = False
        yield from self._carry_out(observers.leave(self.config))
        yield from self.Cancel()
        yield from self.Flush()
        self.ends_its_loop = False
        self.kill()
        if not self.has_left:
            self.start(after=self.world.draw.uniform(5, 60))

    def _take_step(self):
        assert self.schedule_count == self.step, "wrong schedule"
        self.delta = tuple(x + change(self.config.site, self.schedule_count) for x in self.delta)
        self.steps_taken.add(self.step)
        self.unsent_steps |= {self.step}
        self.step += 1
        self.schedule_count += 1
        self.stepped_at.append(self.world.now)
        self._note_what_to_send()

    def _note_what_to_send(self):
        config = self.config
        turn, rest = divmod(self.step + config.delay, config.period)
        if config.round_seconds or not rest:
            p = (turn - 1) % config.fragments
            self.sent = replaced(self.sent, p, self.delta[p])

    def _checkpoint(self, outcome):
        return Saved(outcome.position, self.step, self.outer, self.delta, self.sent, self.residual)

    def _save(self, outcome):
        self.saved = self._checkpoint(outcome)

    def duration(self, request):
        """The seconds that a request takes."""
        return self.world.draw.random() * self.world.latency

    def _carry_out(self, procedure, in_background=False):
        answer = None
        while True:
            try:
                request = requests.resume(procedure, answer)
            except StopIteration as end:
                return end.value
            kind = type(request)
            assert not (in_background and kind in ON_DEVICES), (
                "a pending exchange has used the devices"
            )
            if kind is requests.Pause:
                yield request.seconds
                answer = self.is_cancelled if in_background else self.is_asked_to_stop
                continue
            if kind is not requests.Now:
                yield self.duration(request)
            is_broken_off = not in_background and self._breaks_off(request)
            # The store may still carry out a request that was broken off.
            if is_broken_off and (kind in ON_DEVICES or self.world.draw.random() < 0.5):
                answer = requests.Interrupted()
                continue
            if kind is list:
                answer = [getattr(self, type(x).__name__)(*x) for x in request]
            else:
                answer = getattr(self, kind.__name__)(*request)
            if kind in (requests.Flush, requests.Await, requests.Cancel):
                answer = yield from answer
            if is_broken_off:
                answer = requests.Interrupted()

    def _breaks_off(self, request):
        """Whether a request to stop ends the wait for this answer."""
        kind = type(request)
        if kind in UNINTERRUPTED or (kind is requests.Load and not request.sites):
            return False
        is_stopping = self.breaks_off_transfers and self.is_asked_to_stop
        is_broken_off = is_stopping and self.world.draw.random() < 0.2
        self.world.seen["broken off"] += is_broken_off
        return is_broken_off

    def _in_background(self, task):
        def run_and_count():
            yield from task
            self.busy -= 1

        self.busy += 1
        self.world.spawn(run_and_count(), self)

    def Now(self):
        return self.clock[0] + self.clock[1] * self.world.now

    def NewName(self):
        return self.world.name()

    def IsRunning(self, site):
        return self.world.sites[site].is_up

    def Numbers(self, folder, site):
        if folder == LOCKS:
            return [x.config.site for x in self.world.sites if x.has_started]
        if folder == SNAPSHOTS and site is None:
            return sorted(
                x for (name, x), files in self.world.files.items() if name == folder and files
            )
        return sorted(self.world.files[folder, site])

    def Read(self, folder, number, site):
        file = self.world.files[folder, site].get(number)
        if type(file) is File:
            return "it is damaged" if file.damage == "head" else file.header
        return file

    def Create(self, folder, number, record):
        if folder == ROUNDS:
            self.world.history.setdefault(number, record)
        is_new = self.world.files[folder, None].setdefault(number, record) is record
        if is_new and self.lost_answers:  # The request is repeated, and finds its own file.
            self.lost_answers -= 1
            return False
        return is_new

    def WriteReport(self, number, report):
        self.world.files[REPORTS, self.config.site][number] = report

    def Remove(self, folder, before, site):
        files = self.world.files
        for key in [x for x in files if x[0].startswith(f"{folder}/")] if folder == SLICES else ():
            if int(key[0].split("/")[1]) < before:
                del files[key]
        files[folder, site] = {n: x for n, x in files[folder, site].items() if n >= before}

    def Announce(self, site, number):
        self.world.announced[site] = number

    def Announced(self):
        return {site: n for site, n in self.world.announced.items() if n is not None}

    def InBackground(self, procedure):
        self._in_background(self._carry_out(procedure, in_background=True))

    def Evaluate(self, earlier, best):
        # The sites disagree about when to stop.
        is_enough = self.step >= self.world.stop_at + PERIOD * (self.config.site % 2)
        return Report({"model": sum(self.outer)}, {"stop": is_enough})

    def Judge(self, step, reports, earlier):
        models = {site: x.sums["model"] for site, x in reports.items() if x.sums}
        votes = [x.votes["stop"] for x in reports.values() if x.votes]
        return EvaluationResult(
            step, {f"model/{k}": x for k, x in models.items()}, stop=bool(votes) and all(votes)
        )

    def Flush(self):
        while self.busy:
            yield 1.0

    def Launch(self, number, procedure):
        def run_pending():
            while self.pending_exchanges:
                yield from self._carry_out(
                    self.pending_exchanges[first := min(self.pending_exchanges)], in_background=True
                )
                del self.pending_exchanges[first]

        if not self.pending_exchanges:
            self.world.spawn(run_pending(), self)
        self.pending_exchanges[number] = procedure

    def Await(self, number, seconds):
        began = self.world.now
        while number in self.pending_exchanges and (waited := self.world.now - began) < seconds:
            yield max(self.world.latency, waited / 4)
        return number not in self.pending_exchanges

    def Cancel(self):
        self.is_cancelled = True
        while self.pending_exchanges:
            yield self.config.pauses[0]
        self.is_cancelled = False
        self.memory = defaultdict(dict)

    def Encode(self, number):
        config = self.config
        fragment = config.fragment_index(number)
        exact = self.sent[fragment] + self.residual[fragment]
        if not config.keeps_outer:
            exact += self.outer[fragment]
        message = round(exact) if config.has_feedback else exact
        steps_ahead = max(config.applied_at(number) - self.step, 0) if config.delay else 0
        self.memory[number].update(
            message=message,
            residual=exact - message,
            schedule_count=self.schedule_count + steps_ahead,
            steps=self.unsent_steps,
        )
        self.world.opened_at.setdefault(number, self.world.now)
        return self.saved.step

    def Send(self, number, header, other):
        world = self.world
        site = self.config.site
        encoded = self.memory[number]
        header = header._replace(token=world.name(), size_bytes=8)
        file = File(header, encoded["message"], schedule_count=encoded["schedule_count"])
        world.uploads[header.token] = Upload(site, number, world.now, encoded["steps"])
        self.memory[number][site, number] = file
        if self.to_damage != "slice":
            file = file._replace(damage=self.to_damage)
            self.to_damage = ""
        world.files[MESSAGES, site][number] = world.sent[file.header.token] = file
        return file.header

    def ReadBack(self, number):
        file = self.world.files[MESSAGES, self.config.site].get(number)
        return "it is damaged" if file is None or file.damage else ""

    def _mean(self, number, updates, *, keeps=False, part=0):
        """Only the first slice of a message is ever damaged."""
        total = 0.0
        headers = []
        for x in updates:
            file = self.memory[number].get(x[:2])
            if file is None or file.header.token != x.token:
                file = self.world.files[MESSAGES, x.site].get(x.number)
            if file is None or file.damage == "head" or (file.damage and not part):
                return None, Summed(
                    headers=headers, fault="it is damaged" if file else "it is missing"
                )
            if keeps:
                self.memory[number][x[:2]] = file
            total += x.weight * file.value
            headers.append(file.header)
        return total / sum(x.weight for x in updates), Summed(headers=headers)

    def Fetch(self, number, updates):
        return self._mean(number, updates, keeps=True)[1]

    def slices(self, number, version):
        """The slices of a plan that are in memory."""
        self.memory[number]["plan"] = version
        return self.memory[number].setdefault(version, {})

    def ReduceSlice(self, number, attempt, version, part, updates):
        mean, summed = self._mean(number, updates, part=part)
        files = self.world.files[f"{SLICES}/{number}", attempt]
        if [x.token for x in summed.headers] == [x.token for x in updates] and part not in files:
            # Each site rounds in its own way, so all have to use the same copy of a slice.
            files[part] = File(Header(version), mean + 1e-13 * self.config.site)
            self.world.sliced[version] = updates
            if self.to_damage == "slice":
                files[part] = files[part]._replace(damage="arrays")
                self.to_damage = ""
                self.world.seen["damaged slice"] += 1
        return summed

    def FetchSlices(self, number, attempt, version, parts):
        slices = self.slices(number, version)
        for part in {*parts} - slices.keys():
            file = self.world.files[f"{SLICES}/{number}", attempt].get(part)
            if file is None or file.damage or file.header.version != version:
                return Summed(fault="it is damaged or missing")
            slices[part] = file.value
        return Summed()

    def Sum(self, number, updates, step, is_replay):
        config = self.config
        self.fragment = self.config.fragment_index(number)
        if updates:
            mean, summed = self._mean(number, updates)
        else:
            slices = self.slices(number, self.memory[number]["plan"])
            mean = sum(slices[i] for i in range(config.slices)) / config.slices
            summed = Summed()
            updates = self.world.sliced[self.memory[number]["plan"]]
        if mean is None:
            return summed
        self.summed_tokens = {x.token for x in updates if x.weight}
        self.loaded_count = None
        if is_replay:
            self.world.applied |= self.summed_tokens
        before = self.next if is_replay else self.outer
        value = before[self.fragment] * config.keeps_outer + mean + self.drift
        self.drift = 0.0
        self.next = replaced(before, self.fragment, value)
        return summed._replace(sketch=() if config.delay else [TOLERANCE, *self.next])

    def Sketch(self):
        return [TOLERANCE, *self.outer]

    def Release(self, number, counts):
        encoded = self.memory.pop(number, {})
        if counts and "residual" in encoded:
            fragment = self.config.fragment_index(number)
            self.residual = replaced(self.residual, fragment, encoded["residual"])
        sent = encoded.get((self.config.site, number))
        # A site that finds its round removed cannot know whether its message has counted.
        record = self.world.files[ROUNDS, None].get(number)
        if sent and record and record is self.world.history[number]:
            self.residual_changes[sent.header.token] = counts

    def _skip_to(self, step, schedules):
        """Takes the count of the schedule from the first file that has one, or else advances its own."""
        if step <= self.step:
            return
        files = [self.world.files[MESSAGES, site].get(number) for site, number in schedules]
        counts = [self.loaded_count, *(x.schedule_count for x in files if x and not x.damage)]
        self.schedule_count = next((count for count in counts if count is not None), step)
        self.step = step

    def Apply(self, step, schedules, with_statistics):
        self.world.applied |= self.summed_tokens
        self.unsent_steps = frozenset()
        self._skip_to(step, schedules)
        p = self.fragment
        self.outer = self.next
        self.delta = replaced(self.delta, p, self.delta[p] - self.sent[p])
        self.sent = replaced(self.sent, p, 0.0)

    def Load(self, number, sites):
        files = [self.world.files[SNAPSHOTS, site].get(number) for site in sites]
        for index, file in enumerate(files):
            if file is None or file.damage:
                return Summed(headers=files[:index], fault="it is damaged or missing")
        self.next = files[-1].value if files else self.outer
        self.loaded_count = files[0].schedule_count if files else None
        return Summed([TOLERANCE, *self.next])

    def Adopt(self, step, schedules, is_snapshot_current):
        if not is_snapshot_current:
            self.loaded_count = None
        self.unsent_steps = frozenset()
        self._skip_to(step, schedules)
        self.outer = self.next
        self.delta = self.zeros
        self.sent = self.zeros
        self.step = step

    def upload_seconds(self, parts):
        """How long a snapshot takes."""
        return 3.0

    def StoreSnapshot(self, number, version, parts, has_schedules):
        def upload(file):
            yield self.upload_seconds(parts)
            self.world.files[SNAPSHOTS, self.config.site][number] = file

        assert self.config.keeps_outer or not any(self.delta), "the outer model is gone"
        count = self.schedule_count if has_schedules else None
        file = File(Header(version, parts=parts), self.outer, schedule_count=count)
        self._in_background(upload(file))
