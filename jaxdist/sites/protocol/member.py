"""The life of a site: it joins, exchanges updates with the others in each round, and ends when all do.

local steps -> open round -> outer step -> evaluation, if one is due -> local steps, or the end
                   |             ^
                   +-> recovery -+     if the site was late, has another model, or cannot read a message

With a delay, the round runs during the local steps (`pending_exchanges.py`).
"""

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
from jaxdist.sites.protocol.flights import Flight, Flights
from jaxdist.sites.protocol.meeting import Meeting
from jaxdist.sites.protocol.narration import Narrator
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
MAX_MISSED_RETURNS = 3


class Outcome(NamedTuple):
    """How a site continues.

    Attributes:
      position: what its checkpoints store from now on.
      step: the step of its state, which may have skipped ahead.
      metrics: figures of the exchange.
      verdict: the result for its current model, if the sites have evaluated it.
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
        self._rules = rules
        self._log = log
        self._pacing = Pacing(rules)
        self._logger = Narrator(rules, None, log)
        self._evaluations = Verdicts(rules, self._log_at_step)
        self._exchanges = Flights(rules, self._log_at_step)

        self._position = position
        self._step = position.start
        self._record = FORGOTTEN  # That of the newest round that this site has taken.
        self._verdict: Verdict | None = None
        self._sketches: dict[int, Sequence[float]] = {}  # By round.
        self._is_away = False  # Whether the others do not wait for this site.
        self._returns = 0  # Its attempts to return since it last took part.
        self._rounds = 0  # The rounds that this process has taken.
        self._rounds_in_a_row = 0  # Those since it last caught up.

        self._metrics: dict[str, float] = {}
        self._steps_began_at = 0.0
        self._idle_seconds = 0.0  # The time without steps that no metric has reported yet.
        # These three describe the previous round.
        self._training_seconds = 0.0
        self._writing_seconds = 0.0
        self._waiting_seconds = 0.0

    def join(self, step: int) -> Procedure[Outcome]:
        """Finishes the round in which this site was stopped, or catches up with the others."""
        return (yield from self._advance(step, self._resume()))

    def exchange(self, step: int) -> Procedure[Outcome]:
        """Ends a round after its local steps, or launches one."""
        self._training_seconds = (yield requests.Now()) - self._steps_began_at
        self._exchanges.note_pace(self._training_seconds / max(step - self._step, 1))
        timed_round = self._run_round() if self._rules.round_seconds else None
        return (yield from self._advance(step, timed_round))

    def keep_progress(self) -> None:
        """Notes that the site has restored its unsent steps after catching up."""
        self._position = self._position._replace(rejoined=0)

    def finish(self) -> Procedure[None]:
        """Says what has come of a training that is over, and tidies the shared folder."""
        yield from self._exchanges.cancel()
        if not self._is_over():
            return

        if self._position.is_stopped_early:
            self._log_at_step("the sites have decided to stop early")
        if self._position.best:
            self._log(f"the sites have chosen the model of step {self._position.best} as the best")
        if self._verdict:
            self._logger.log_pooled_metrics(self._verdict)
        self._logger.end(self._position.taken, self._record)
        yield from cleanup.after_training(self._rules, self._position, self._record)

    def _advance(self, step: int, first: Procedure[None] | None) -> Procedure[Outcome]:
        """Runs `first`, and then all that has to happen before the next local steps."""
        self._step = step
        self._metrics = {}
        self._verdict = None
        began = yield requests.Now()
        try:
            try:
                if first is not None:
                    yield from first
                yield from self._prepare_steps()
            except retirement.BudgetSpent:
                yield from self._retire()
        except Interrupted as error:
            return Outcome(self._position, self._step, is_interrupted=True, error=str(error))

        now = yield requests.Now()
        self._steps_began_at = now
        self._idle_seconds = self._idle_seconds + now - began
        metrics = self._metrics
        if metrics:
            metrics["outer_seconds"] = round(self._idle_seconds, 3)
            if not self._rules.is_lockstep:
                metrics["outer_share"] = self._logger.gained()
        if metrics or first:
            self._idle_seconds = 0.0
        seconds = self._pacing.seconds_left(now + self._writing_seconds, self._record)
        return Outcome(self._position, self._step, metrics, self._verdict, seconds)

    def _prepare_steps(self) -> Procedure[None]:
        # If this site's last update missed its round, it counts in a further one, without new steps.
        while not self._is_over() and (self._has_no_steps_left() or (yield from self._has_sent())):
            yield from self._run_round()
        if not (self._is_over() or self._is_observer()):
            yield from self._launch()
        # Exchanges that have been paid for finish first.
        if self._rules.has_budget and not (self._is_over() or self._exchanges.has_pending()):
            yield from retirement.check_budget(self._rules, self._step)

    def _has_sent(self) -> Procedure[bool]:
        """Whether a restarted site finds its message for the next round, and so can skip its steps."""
        rules = self._rules
        number = self._position.taken + 1
        if not rules.has_budget or rules.delay or self._rounds or self._is_observer():
            return False
        stamp = yield requests.Read(MESSAGES, number, rules.site)
        if not (isinstance(stamp, Metadata) and names_match(stamp.version, self._position.version)):
            return False
        fault = yield requests.ReadBack(number)
        return not fault

    def _retire(self) -> Procedure[None]:
        rules = self._rules
        self._log_at_step(
            "the privacy budget is spent: this site sends nothing more, and waits for the final model"
        )

        yield from self._exchanges.cancel()
        self._is_away = True
        self._returns = 0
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
        if self._rules.round_seconds:
            return self._step >= self._rules.steps
        return self._step >= self._rules.applied_at(self._position.taken + 1)

    def _is_observer(self) -> bool:
        return self._is_away and self._rules.is_lockstep

    def _resume(self) -> Procedure[None]:
        rules = self._rules
        position = self._position
        taken = position.taken
        if rules.first_step:
            yield from continuation.open_training(rules, position, self._step, self._log)
        newest = max((yield requests.Numbers(ROUNDS)), default=0)
        if position.is_lost and not newest:
            raise Refused(
                f"{rules.folder} has no round from which this site could continue: start it from the "
                "initial parameters, at step 0"
            )
        if taken > newest:
            yield from self._publish_own_model()

        record = FORGOTTEN
        if taken:
            record = yield requests.Read(ROUNDS, taken)
        self._record = record or FORGOTTEN
        self._logger = Narrator(rules, record, self._log)
        self._pacing.note((yield requests.Now()))
        yield from self._withdraw_old_announcements()

        self._is_away = yield from guests.is_away(rules)

        if position.is_due and not self._is_away:
            yield from self._run_round()
        elif position.is_lost or (yield from self._is_left_behind()):
            yield from self._recover()
        else:
            expected = self._record.sites if taken else rules.first_sites()
            if rules.is_lockstep and not self._is_away and rules.site not in expected:
                yield requests.Announce(rules.site, taken + 1)
            if self._step == position.start:  # It may have been stopped during the evaluation.
                yield from self._await_verdict()

    def _publish_own_model(self) -> Procedure[None]:
        """An older copy has replaced the folder, so all continue from the model of this site."""
        position = self._position
        parts = list(range(self._rules.snapshot_parts))
        yield requests.StoreSnapshot(position.taken, position.version, parts)
        yield requests.Flush()
        record = Round([self._rules.site], position.version, position.version, step=position.start)
        yield requests.Create(ROUNDS, position.taken, record)

    def _withdraw_old_announcements(self) -> Procedure[None]:
        announced = yield requests.Announced()
        if announced.get(self._rules.site) == RETIRED:  # It may have a new budget.
            yield requests.Announce(self._rules.site, None)
        # Loops that have ended together start again one by one, and the first must wait for the others.
        yield [requests.Announce(site, None) for site, n in announced.items() if n == LEFT]

    def _is_left_behind(self) -> Procedure[bool]:
        """Whether the others are ahead without this site, or have another model.

        In lockstep, a killed site that the others still wait for repeats its steps, with the same results.
        """
        rules = self._rules
        taken = self._position.taken
        records = yield from recovery.chain(taken)
        if not records:
            return False
        repeats = rules.repeats_steps and rules.site in records[max(records)].sites
        is_behind = max(records) > taken and not repeats
        return is_behind or not recovery.leads_on(records, taken, self._position.version)

    def _encode(self, number: int) -> Procedure[Metadata]:
        """Computes the message of a round, and returns its header."""
        rules = self._rules
        position = self._position
        if rules.has_budget and not (yield requests.Spend()):
            raise retirement.BudgetSpent

        step = self._step
        steps = step - position.start
        if rules.is_streaming:
            step = rules.applied_at(number) - rules.delay
            steps = rules.steps_of_fragment(step, position.rejoined)

        if self._is_away and not rules.is_lockstep:
            self._is_away = False
            yield requests.Announce(rules.site, None)
        checkpoint_step = yield requests.Encode(number)
        return Metadata(
            version=position.version,
            saved=rules.rounds_until(checkpoint_step) if rules.repeats_steps else position.taken,
            step=step,
            steps=steps,
            examples=steps * rules.examples,
            waited_seconds=self._waiting_seconds,
            weight=rules.weight,
            evaluate_every=rules.evaluate_every,
        )

    def _launch(self) -> Procedure[None]:
        taken = self._position.taken
        self._exchanges.settled = taken
        for number in self._exchanges.list_due_rounds(taken, self._step):
            earlier_sketch = ()
            if self._exchanges.has_sketch(number):
                sketch = yield requests.Sketch()
                self._sketches = {taken: sketch}
                earlier_sketch = [taken, sketch]
            stamp = yield from self._encode(number)
            yield from self._exchanges.launch(number, stamp, earlier_sketch)

    def _run_round(self) -> Procedure[None]:
        """Takes part in the next round, and ends with the model that results, or with a later one."""
        rules = self._rules
        number = self._position.taken + 1
        self._position = self._position._replace(is_due=True)
        if self._is_observer():
            yield from self._run_round_as_observer(number)
            return

        pending = yield from self._exchanges.wait_for(number)
        if pending and pending.result:
            meeting, record = pending.result
        else:
            stamp = yield from self._encode(number)
            meeting = Meeting(rules, number, stamp, self._log_at_step)
            record = yield from meeting.run(self._pacing.due)
        recovery.check_length(rules, number, record)

        yield from self._measure_round(meeting, record, pending)
        yield from self._follow_record(number, record, meeting)
        if meeting.written_bytes and not self._is_over():
            yield from self._clean_up_if_due(since=number - 1)

    def _is_member(self, record: Round) -> bool:
        """Whether the next round starts from this site's model, and counts its message."""
        return (
            names_match(record.before, self._position.version) and self._rules.site in record.sites
        )

    def _measure_round(
        self, meeting: Meeting, record: Round, pending: Flight | None
    ) -> Procedure[None]:
        now = yield requests.Now()
        open_at = meeting.open_at
        if self._is_member(record):  # The round was still open when this site had sent its message.
            open_at = max(open_at, meeting.began)
        self._pacing.note(now, open_at=open_at)

        waited = pending.waited_seconds if pending else now - meeting.began
        self._waiting_seconds = round(waited, 3)
        self._writing_seconds = meeting.writing_seconds
        self._add_metrics(
            outer_bytes_written=meeting.written_bytes or meeting.reused_bytes,
            outer_waiting_seconds=self._waiting_seconds,
        )
        if not self._rules.is_lockstep:
            self._add_metrics(outer_local_steps=self._step - self._position.start)

    def _follow_record(self, number: int, record: Round, meeting: Meeting) -> Procedure[None]:
        """Takes the outer step of a decided round, or catches up if this site was left out of it."""
        rules = self._rules
        has_same_model = names_match(record.before, self._position.version)
        is_member = self._is_member(record)
        # A late site that caught up at once would send only some of its fragments, and always the same.
        may_lag = rules.is_streaming and not rules.is_lockstep
        can_follow = is_member or (may_lag and has_same_model and bool(record.deliveries))
        if not (can_follow and (yield from self._is_genuine(number, record))):
            if rules.is_lockstep and has_same_model and record.sites:
                self._log_at_step("the other sites did not wait for this one")
            yield requests.Release(number, counts=has_same_model and not rules.is_lockstep)
            yield from self._recover()
            return

        self._returns = 0
        if not (yield from self._take_outer_step(number, record, meeting)):
            return

        is_late = not is_member and self._rounds_in_a_row >= 2 * rules.fragments
        may_be_behind = is_late or not meeting.written_bytes
        if may_be_behind and (yield from self._is_left_behind()):
            yield from self._recover()
        else:
            yield from self._await_verdict()

    def _clean_up_if_due(self, since: int) -> Procedure[None]:
        # Finding out what the others still need costs requests to an object store.
        interval = max(self._rules.snapshots // 3, 1)
        taken = self._position.taken
        if taken // interval > since // interval:
            yield requests.InBackground(cleanup.after_round(self._rules, taken, self._record))

    def _run_round_as_observer(self, number: int) -> Procedure[None]:
        """Ends a round as an observer, and returns to the others when all programs are compiled."""
        rules = self._rules
        yield requests.Encode(number)
        if rules.delay:
            yield requests.Sketch()
        has_followed = yield from self._observe_round()
        if not has_followed or self._rounds < rules.fragments or self._is_over():
            return

        yield from self._recover()
        if not self._is_over() and self._is_away and (yield from self._observe_round()):
            self._returns += 1
            yield from self._ask_to_be_awaited()

    def _observe_round(self) -> Procedure[bool]:
        """Takes the next round as an observer, and returns whether that was possible."""
        rules = self._rules
        number = self._position.taken + 1
        seconds = rules.deadline_seconds + 2 * self._training_seconds
        record = yield from guests.watch(rules, number, self._record, seconds)
        if record is None:
            yield from self._ask_to_be_awaited()
            return False

        recovery.check_length(rules, number, record)
        has_same_model = names_match(record.before, self._position.version)
        if not (
            record.deliveries and has_same_model and (yield from self._is_genuine(number, record))
        ):
            yield requests.Release(number, counts=False)
            yield from self._recover()
        elif (yield from self._take_outer_step(number, record, None)):
            yield from self._await_verdict()
            return True
        self._returns += 1
        return False

    def _ask_to_be_awaited(self) -> Procedure[None]:
        self._is_away = False
        yield requests.Announce(self._rules.site, self._position.taken + 1)

    def _is_genuine(self, number: int, record: Round) -> Procedure[bool]:
        """A frozen site can create a removed record again. Nothing final may follow from that one."""
        if not (record.evaluators or self._rules.is_last(number, record)):
            return True
        records = yield from recovery.chain(number)
        return recovery.leads_on(records, number, record.version)

    def _take_outer_step(
        self, number: int, record: Round, meeting: Meeting | None
    ) -> Procedure[bool]:
        """Takes the outer step of a round, or else recovers and returns False. An observer passes None."""
        rules = self._rules
        if meeting and meeting.summed:
            summed = meeting.summed
        else:
            summed = yield from recovery.sum_round(rules, number, record)
        own_weights = [x.weight for x in record.deliveries if x.message_id == (rules.site, number)]
        is_unused = record.is_void or 0 in own_weights
        yield requests.Release(number, counts=meeting is not None and not is_unused)

        if summed.fault and meeting:  # The others keep no messages for an observer.
            self._log_at_step(f"a message cannot be read: {summed.fault}")
        if summed.fault or self._has_drifted(number, record, summed.sketch, meeting):
            yield from self._recover(unusable=number)
            return False

        yield from self._logger.changes(self._step, record)
        yield from self._apply_sum(number, record, is_observer=meeting is None)

        self._move_to_round(number, record)
        self._rounds += 1
        self._rounds_in_a_row += 1
        self._add_metrics(outer_jobs=len(record.members()), outer_bytes_read=summed.read_bytes)
        written = self._metrics.get("outer_bytes_written", 0)
        self._metrics["outer_bytes_written"] = written + summed.published_bytes
        yield from snapshots.store_if_due(rules, number, record)
        return True

    def _apply_sum(self, number: int, record: Round, *, is_observer: bool) -> Procedure[None]:
        rules = self._rules
        step = rules.step_after(number, record)
        schedules = recovery.furthest(record)
        if record.is_void:
            self._log_at_step(
                "this fragment waits for its next turn, because too few sites have trained it"
            )
        else:
            # Statistics are outdated after a delay, but a round that may be the last has none.
            with_statistics = (
                not rules.delay or bool(record.evaluators) or rules.is_last(number, record)
            )
            yield requests.Apply(self._step if is_observer else step, schedules, with_statistics)

        if is_observer and step > self._step:
            yield requests.Load(number, [])
            yield requests.Adopt(step, schedules)
            self._position = self._position._replace(rejoined=step)

    def _has_drifted(
        self, number: int, record: Round, sketch: Sequence[float], meeting: Meeting | None
    ) -> bool:
        """Whether this site has other outer parameters than the one that has decided a round."""
        rules = self._rules
        compared, recorded_sketch = record.earlier_sketch or (number, record.sketch)
        own_sketch = sketch if compared == number else self._sketches.get(compared, ())
        drift = distance(own_sketch, recorded_sketch)
        if drift <= 1:
            return False

        problem = (
            f"site {rules.site} gets other parameters from round {compared} than site {record.by}"
        )
        if drift > recovery.DRIFT and meeting and meeting.written_bytes:
            raise Interrupted(
                f"{problem}: compare their outer optimizers, versions and devices; if this site is started "
                "again, it takes over the model of the other"
            )
        self._log_at_step(WarningMessage(f"{problem}, and takes over the model of the others"))
        return True

    def _recover(self, unusable: int = 0) -> Procedure[None]:
        """Takes over the model and the step of the others; see `Recovery` for `unusable`."""
        rules = self._rules
        position = self._position
        yield from self._exchanges.cancel()
        if self._returns >= MAX_MISSED_RETURNS:
            yield from self._ask_to_be_awaited()
        elif position.is_due and rules.is_lockstep and not rules.wait_for_restart:
            self._is_away = True

        catch_up = recovery.Recovery(
            rules, position, self._step, unusable, self._log_at_step, self._is_away
        )
        reached = yield from catch_up.run()
        if reached is None:
            return

        number, record = reached
        if number > position.rounds_reached:
            self._pacing.note((yield requests.Now()))
        self._step = catch_up.step
        self._sketches = {}
        self._rounds_in_a_row = 0
        self._position = position._replace(rejoined=catch_up.step)
        self._move_to_round(number, record)
        self._log(
            f"the other sites are at step {rules.step_after(number, record)}: this one continues from "
            "there, with their parameters"
        )
        yield from self._await_verdict()

    def _move_to_round(self, number: int, record: Round) -> None:
        """Notes that this site has the outer parameters after a round."""
        self._step = max(self._step, self._rules.step_after(number, record))
        self._position = Position(
            number,
            self._step,
            record.version,
            best=self._position.best,
            rejoined=self._position.rejoined,
        )
        self._record = record
        self._verdict = None
        self._logger.reach(number, record)

    def _await_verdict(self) -> Procedure[None]:
        if not self._record.evaluators:
            return
        position = self._position
        result = yield from self._evaluations.evaluate(position.taken, self._record, position.best)
        self._verdict = result
        self._position = position._replace(
            is_stopped_early=result.stop and result.steps >= self._rules.steps,
            best=result.best or position.best,
        )

    def _add_metrics(self, **metrics: float) -> None:
        self._metrics = metrics | self._metrics  # A further round without steps changes none.

    def _log_at_step(self, line: str) -> None:
        message = f"step {self._step}: {line}"
        if isinstance(line, WarningMessage):
            message = WarningMessage(message)
        self._log(message)
