"""The life of a site: it joins, meets the others after each round, and ends when all do.

local steps -> meeting -> outer step -> verdict, if one is due -> local steps, or the end
                  |            ^
                  +-> recovery-+     if the site was late, has another model, or cannot read a message

With a delay, the meeting runs beside the local steps (`flights.py`).
"""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from jaxdist.errors import Refused
from jaxdist.sites.protocol import (
    cleanup,
    continuation,
    guests,
    recovery,
    requests,
    retirement,
    snapshots,
)
from jaxdist.sites.protocol.evaluation import Verdicts
from jaxdist.sites.protocol.flights import Flights
from jaxdist.sites.protocol.meeting import Meeting
from jaxdist.sites.protocol.narration import Narrator, listed
from jaxdist.sites.protocol.pacing import Pacing
from jaxdist.sites.protocol.records import (
    FORGOTTEN,
    Metadata,
    Round,
    Verdict,
    distance,
    names_match,
)
from jaxdist.sites.protocol.requests import LEFT, MESSAGES, RETIRED, ROUNDS, Interrupted, Procedure
from jaxdist.sites.protocol.rules import Position, Rules
from jaxdist.type_aliases import Log
from jaxdist.utils.result_warnings import WarningMessage

# A site that has missed its return so often in a row asks the others to wait for it after all.
RETURNS = 3


class Outcome(NamedTuple):
    """How a site continues.

    Attributes:
      position: what its checkpoints store from now on.
      step: the step of its state, which may have skipped ahead.
      metrics: figures of the exchange.
      verdict: the verdict on its current model, if there is one.
      seconds: how long to train, if rounds are timed.
      is_interrupted: whether it has to save and end, although the training is not over.
      error: why; empty if it was asked to stop.
    """

    position: Position
    step: int
    metrics: Mapping[str, float] = {}
    verdict: Verdict | None = None
    seconds: float = 0.0
    is_interrupted: bool = False
    error: str = ""


class Member:
    """One site's protocol. Run `join` once, `exchange` when a message is due, and `finish` at the end."""

    def __init__(self, rules: Rules, position: Position, log: Log) -> None:
        self._rules, self._position, self._log = rules, position, log
        self._step, self._record = position.start, FORGOTTEN
        self._pacing, self._narrator = Pacing(rules), Narrator(rules, None, log)
        self._verdicts = Verdicts(rules, self._say)
        self._verdict: Verdict | None = None
        self._metrics: dict[str, float] = {}
        # The seconds that the previous meeting spent writing and waiting.
        self._writing = self._waiting = 0.0
        self._flights, self._sketches = Flights(rules, self._say), dict[int, Sequence[float]]()
        # When the local steps began, and the seconds without steps that no metric has reported yet.
        self._left_at = self._idle_seconds = self._training_seconds = 0.0
        self._is_away, self._returns = False, 0
        # The rounds that this process has taken: in all, and since it last caught up.
        self._rounds = self._rounds_in_a_row = 0

    def join(self, step: int) -> Procedure[Outcome]:
        """Finishes the round in which this site was stopped, or catches up with the others."""
        return (yield from self._advance(step, self._resume()))

    def exchange(self, step: int) -> Procedure[Outcome]:
        """Ends a round after its local steps, or launches one."""
        self._training_seconds = (yield requests.Now()) - self._left_at
        self._flights.note_pace(self._training_seconds / max(step - self._step, 1))
        return (yield from self._advance(step, self._meet() if self._rules.round_seconds else None))

    def keep_progress(self) -> None:
        """Notes that the site has restored its unsent steps after catching up."""
        self._position = self._position._replace(rejoined=0)

    def finish(self) -> Procedure[None]:
        """Says what has come of a training that is over, and tidies the shared folder."""
        yield from self._flights.cancel()
        if not self._is_over():
            return
        if self._position.is_stopped_early:
            self._say("the sites have decided to stop early")
        if self._position.best:
            self._log(f"the sites have chosen the model of step {self._position.best} as the best")
        for name, sites in self._verdict.sites.items() if self._verdict else ():
            metrics = self._verdict.metrics if self._verdict else {}
            values = (f"{k} {x:.4g}" for k, x in metrics.items() if k.startswith(f"{name}/"))
            self._log(
                f"the final model on the pooled examples of {listed(sites)}: {', '.join(values)}"
            )
        self._narrator.end(self._position.taken, self._record)
        yield from cleanup.after_training(self._rules, self._position, self._record)

    def _advance(self, step: int, first: Procedure[None] | None) -> Procedure[Outcome]:
        self._step, self._metrics, self._verdict = step, {}, None
        began = yield requests.Now()
        try:
            try:
                yield from first or ()
                yield from self._prepare_steps()
            except retirement.BudgetSpent:
                yield from self._retire()
        except Interrupted as error:
            return Outcome(self._position, self._step, is_interrupted=True, error=str(error))
        now, metrics = (yield requests.Now()), self._metrics
        self._left_at, self._idle_seconds = now, self._idle_seconds + now - began
        if metrics:
            metrics["outer_seconds"] = round(self._idle_seconds, 3)
            if not self._rules.is_lockstep:
                metrics["outer_share"] = self._narrator.gained()
        if metrics or first:
            self._idle_seconds = 0.0
        seconds = self._pacing.seconds_left(now + self._writing, self._record)
        return Outcome(self._position, self._step, metrics, self._verdict, seconds)

    def _prepare_steps(self) -> Procedure[None]:
        # If this site's last update missed its round, it counts in a further one, without new steps.
        while not self._is_over() and (self._has_no_steps_left() or (yield from self._has_sent())):
            yield from self._meet()
        if not (self._is_over() or self._is_guest()):
            yield from self._launch()
        # Messages that have been paid for land first.
        if self._rules.has_budget and not (self._is_over() or self._flights.are_flying()):
            yield from retirement.check_budget(self._rules, self._step)

    def _has_sent(self) -> Procedure[bool]:
        """Whether a restarted site finds its message for the next round, and so can skip its steps."""
        rules, number = self._rules, self._position.taken + 1
        if not rules.has_budget or rules.delay or self._rounds or self._is_guest():
            return False
        stamp = yield requests.Read(MESSAGES, number, rules.site)
        is_stored = isinstance(stamp, Metadata) and names_match(
            stamp.version, self._position.version
        )
        return is_stored and not (yield requests.ReadBack(number))

    def _retire(self) -> Procedure[None]:
        rules = self._rules
        self._say(
            "the privacy budget is spent: this site sends nothing more, and waits for the final model"
        )
        yield from self._flights.cancel()
        self._is_away, self._returns = True, 0
        while not self._is_over():
            reason = yield from retirement.await_the_end(rules)
            if (yield from self._is_left_behind()):
                yield from self._recover()
                yield requests.Announce(rules.site, RETIRED)
            else:
                yield from self._await_verdict()
            if reason and not self._is_over():
                raise Interrupted(reason)

    def _is_over(self) -> bool:
        position = self._position
        return position.is_stopped_early or self._rules.is_last(position.taken, self._record)

    def _has_no_steps_left(self) -> bool:
        rules, number = self._rules, self._position.taken + 1
        return self._step >= (rules.steps if rules.round_seconds else rules.applied_at(number))

    def _is_guest(self) -> bool:
        return self._is_away and self._rules.is_lockstep

    def _resume(self) -> Procedure[None]:
        rules, position, taken = self._rules, self._position, self._position.taken
        if rules.first_step:
            yield from continuation.open_training(rules, position, self._step, self._log)
        newest = max((yield requests.Numbers(ROUNDS)), default=0)
        if position.is_lost and not newest:
            raise Refused(
                f"{rules.folder} has no round from which this site could continue: start it from the "
                "initial parameters, at step 0"
            )
        if taken > newest:
            # An older copy has replaced the folder, so all continue from the model of this site.
            yield requests.StoreSnapshot(taken, position.version, [*range(rules.snapshot_parts)])
            yield requests.Flush()
            record = Round([rules.site], position.version, position.version, step=position.start)
            yield requests.Create(ROUNDS, taken, record)
        record = (yield requests.Read(ROUNDS, taken)) if taken else FORGOTTEN
        self._record, self._narrator = record or FORGOTTEN, Narrator(rules, record, self._log)
        self._pacing.note((yield requests.Now()))
        announced = yield requests.Announced()
        if announced.get(rules.site) == RETIRED:  # It may have a new budget.
            yield requests.Announce(rules.site, None)
        # Loops that have ended together start again one by one, and the first must wait for the others.
        yield [requests.Announce(site, None) for site, n in announced.items() if n == LEFT]
        self._is_away = yield from guests.is_away(rules)
        if position.is_due and not self._is_away:
            yield from self._meet()
        elif position.is_lost or (yield from self._is_left_behind()):
            yield from self._recover()
        else:
            expected = self._record.sites if taken else rules.first_sites()
            if rules.is_lockstep and not self._is_away and rules.site not in expected:
                yield requests.Announce(rules.site, taken + 1)
            if self._step == position.start:  # It may have been stopped before the verdict.
                yield from self._await_verdict()

    def _is_left_behind(self) -> Procedure[bool]:
        """Whether the others are ahead without this site, or have another model.

        In lockstep, a killed site that the others still wait for repeats its steps, with the same results.
        """
        rules, taken = self._rules, self._position.taken
        if not (records := (yield from recovery.chain(taken))):
            return False
        repeats = rules.repeats_steps and rules.site in records[max(records)].sites
        is_behind = max(records) > taken and not repeats
        return is_behind or not recovery.leads_on(records, taken, self._position.version)

    def _encode(self, number: int) -> Procedure[Metadata]:
        """Computes the message of a round, and returns its metadata."""
        rules, position, step = self._rules, self._position, self._step
        if rules.has_budget and not (yield requests.Spend()):
            raise retirement.BudgetSpent
        steps = step - position.start
        if rules.is_streaming:
            step = rules.applied_at(number) - rules.delay
            steps = rules.steps_of_fragment(step, position.rejoined)
        if self._is_away and not rules.is_lockstep:
            self._is_away = False
            yield requests.Announce(rules.site, None)
        saved = rules.rounds_until((yield requests.Encode(number)))
        return Metadata(
            position.version, saved if rules.repeats_steps else position.taken, step, steps
        )._replace(
            examples=steps * rules.examples,
            waited_seconds=self._waiting,
            weight=rules.weight,
            evaluate_every=rules.evaluate_every,
        )

    def _launch(self) -> Procedure[None]:
        taken = self._flights.settled = self._position.taken
        for number in self._flights.due(taken, self._step):
            sketch = [taken, (yield requests.Sketch())] if self._flights.has_sketch(number) else ()
            self._sketches = {taken: sketch[1]} if sketch else self._sketches
            yield from self._flights.launch(number, (yield from self._encode(number)), sketch)

    def _meet(self) -> Procedure[None]:
        rules, position, number = self._rules, self._position, self._position.taken + 1
        self._position, steps = position._replace(is_due=True), self._step - position.start
        if self._is_guest():
            return (yield from self._visit(number))
        if (flight := (yield from self._flights.land(number))) and flight.result:
            meeting, record = flight.result
        else:
            meeting = Meeting(rules, number, (yield from self._encode(number)), self._say)
            record = yield from meeting.attend(self._pacing.due)
        recovery.check_length(rules, number, record)
        now, is_same = (yield requests.Now()), names_match(record.before, position.version)
        is_member = is_same and rules.site in record.sites
        self._pacing.note(
            now, open_at=max(meeting.open_at, meeting.began if is_member else -math.inf)
        )
        self._writing = meeting.writing_seconds
        self._waiting = round(flight.waited_seconds if flight else now - meeting.began, 3)
        self._measure(
            outer_bytes_written=meeting.written_bytes or meeting.reused_bytes,
            outer_waiting_seconds=self._waiting,
        )
        if not rules.is_lockstep:
            self._measure(outer_local_steps=steps)
        # A late site that caught up at once would send only some of its fragments, and always the same.
        lags = is_same and bool(record.deliveries) and rules.is_streaming and not rules.is_lockstep
        if (is_member or lags) and (yield from self._is_genuine(number, record)):
            self._returns = 0
            if (yield from self._take(number, record, meeting)):
                is_late = not is_member and self._rounds_in_a_row >= 2 * rules.fragments
                is_behind = (is_late or not meeting.written_bytes) and (
                    yield from self._is_left_behind()
                )
                yield from self._recover() if is_behind else self._await_verdict()
        else:
            if rules.is_lockstep and is_same and record.sites:
                self._say("the other sites did not wait for this one")
            yield requests.Release(number, counts=is_same and not rules.is_lockstep)
            yield from self._recover()
        # Finding out what the others still need costs requests to an object store.
        every, taken = max(rules.snapshots // 3, 1), self._position.taken
        if (
            meeting.written_bytes
            and taken // every > position.taken // every
            and not self._is_over()
        ):
            yield requests.InBackground(cleanup.after_round(rules, taken, self._record))

    def _visit(self, number: int) -> Procedure[None]:
        """Ends a round as a guest, and returns to the others when all programs are compiled."""
        rules = self._rules
        yield requests.Encode(number)
        if rules.delay:
            yield requests.Sketch()
        if not (yield from self._watch()) or self._rounds < rules.fragments or self._is_over():
            return
        yield from self._recover()
        if not self._is_over() and self._is_away and (yield from self._watch()):
            self._returns += 1
            yield from self._return()

    def _watch(self) -> Procedure[bool]:
        """Takes the next round as a guest, and returns whether that was possible."""
        rules, number = self._rules, self._position.taken + 1
        seconds = rules.deadline_seconds + 2 * self._training_seconds
        if (record := (yield from guests.watch(rules, number, self._record, seconds))) is None:
            yield from self._return()
            return False
        recovery.check_length(rules, number, record)
        is_same = record.deliveries and names_match(record.before, self._position.version)
        if not (is_same and (yield from self._is_genuine(number, record))):
            yield requests.Release(number, counts=False)
            yield from self._recover()
        elif (yield from self._take(number, record, None)):
            yield from self._await_verdict()
            return True
        self._returns += 1
        return False

    def _return(self) -> Procedure[None]:
        self._is_away = False
        yield requests.Announce(self._rules.site, self._position.taken + 1)

    def _is_genuine(self, number: int, record: Round) -> Procedure[bool]:
        """A frozen site can create a removed record again. Nothing final may follow from that one."""
        if not (record.evaluators or self._rules.is_last(number, record)):
            return True
        return recovery.leads_on((yield from recovery.chain(number)), number, record.version)

    def _take(self, number: int, record: Round, meeting: Meeting | None) -> Procedure[bool]:
        """Takes the outer step of a round, or else recovers and returns False. A guest has no meeting."""
        rules, step = self._rules, self._rules.step_after(number, record)
        summed = (meeting and meeting.summed) or (
            yield from recovery.sum_round(rules, number, record)
        )
        is_unused = record.is_void or any(
            x[:2] == (rules.site, number) and not x.weight for x in record.deliveries
        )
        yield requests.Release(number, counts=meeting is not None and not is_unused)
        if summed.fault and meeting:  # The others keep no messages for a guest.
            self._say(f"a message cannot be read: {summed.fault}")
        if summed.fault or self._differs(number, record, summed.sketch, meeting):
            yield from self._recover(unusable=number)
            return False
        yield from self._narrator.changes(self._step, record)
        is_current = not rules.delay or bool(record.evaluators) or rules.is_last(number, record)
        if record.is_void:
            self._say(
                "this fragment waits for its next turn, because too few sites have trained it"
            )
        else:
            yield requests.Apply(
                step if meeting else self._step, recovery.furthest(record), is_current
            )
        if not meeting and step > self._step:
            yield requests.Load(number, [])
            yield requests.Adopt(step, recovery.furthest(record))
            self._position = self._position._replace(rejoined=step)
        self._arrive(number, record)
        self._rounds, self._rounds_in_a_row = self._rounds + 1, self._rounds_in_a_row + 1
        self._measure(outer_jobs=len(record.members()), outer_bytes_read=summed.read_bytes)
        written = self._metrics.get("outer_bytes_written", 0)
        self._metrics["outer_bytes_written"] = written + summed.published_bytes
        yield from snapshots.store_if_due(rules, number, record)
        return True

    def _differs(
        self, number: int, record: Round, sketch: Sequence[float], meeting: Meeting | None
    ) -> bool:
        """Whether this site has other outer parameters than the one that has decided a round."""
        rules = self._rules
        compared, theirs = record.earlier_sketch or (number, record.sketch)
        if (apart := distance({**self._sketches, number: sketch}.get(compared, ()), theirs)) <= 1:
            return False
        line = (
            f"site {rules.site} gets other parameters from round {compared} than site {record.by}"
        )
        if apart > recovery.DRIFT and meeting and meeting.written_bytes:
            raise Interrupted(
                f"{line}: compare their outer optimizers, versions and devices; if this site is started "
                "again, it takes over the model of the other"
            )
        self._say(WarningMessage(f"{line}, and takes over the model of the others"))
        return True

    def _recover(self, unusable: int = 0) -> Procedure[None]:
        rules, position = self._rules, self._position
        yield from self._flights.cancel()
        if self._returns >= RETURNS:
            yield from self._return()
        elif position.is_due and rules.is_lockstep and not rules.wait_for_restart:
            self._is_away = True
        way = recovery.Recovery(rules, position, self._step, unusable, self._say, self._is_away)
        if reached := (yield from way.run()):
            if reached[0] > position.taken + position.is_due:
                self._pacing.note((yield requests.Now()))
            self._step, self._sketches, self._rounds_in_a_row = way.step, {}, 0
            self._position = position._replace(rejoined=way.step)
            self._arrive(*reached)
            self._log(
                f"the other sites are at step {rules.step_after(*reached)}: this one continues from there, "
                "with their parameters"
            )
            yield from self._await_verdict()

    def _arrive(self, number: int, record: Round) -> None:
        """Notes that this site has the outer parameters after a round."""
        self._step = max(self._step, self._rules.step_after(number, record))
        self._position = Position(
            number,
            self._step,
            record.version,
            best=self._position.best,
            rejoined=self._position.rejoined,
        )
        self._record, self._verdict = record, None
        self._narrator.reach(number, record)

    def _await_verdict(self) -> Procedure[None]:
        position = self._position
        if self._record.evaluators:
            verdict = yield from self._verdicts.on(position.taken, self._record, position.best)
            best, self._verdict = verdict.best or position.best, verdict
            stop = verdict.stop and verdict.steps >= self._rules.steps
            self._position = position._replace(is_stopped_early=stop, best=best)

    def _measure(self, **metrics: float) -> None:
        self._metrics = metrics | self._metrics  # A further round without steps changes none.

    def _say(self, line: str) -> None:
        message = f"step {self._step}: {line}"
        if isinstance(line, WarningMessage):
            message = WarningMessage(message)
        self._log(message)
