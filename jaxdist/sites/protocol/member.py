"""The life of a site: it joins, exchanges updates with the others in each round, and ends when all do.

local steps -> open round -> outer step -> evaluation, if one is due -> local steps, or the end
                   |             ^
                   +-> recovery -+     if the site was late, has another model, or cannot read a message

With a delay, the round runs during the local steps (`pending_exchanges.py`).
"""

import contextlib
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from jaxdist.errors import Refused, SitesMissing
from jaxdist.sites.protocol import (
    cleanup,
    continuation,
    observers,
    partners,
    recovery,
    requests,
    retirement,
    snapshots,
)
from jaxdist.sites.protocol.config import Position, ProtocolConfig
from jaxdist.sites.protocol.evaluation import EvaluationHistory
from jaxdist.sites.protocol.open_round import OpenRound
from jaxdist.sites.protocol.pacing import Pacing
from jaxdist.sites.protocol.pending_exchanges import PendingExchange, PendingExchanges
from jaxdist.sites.protocol.records import (
    FORGOTTEN,
    EvaluationResult,
    Header,
    Round,
    distance,
    names_match,
)
from jaxdist.sites.protocol.requests import LEFT, MESSAGES, RETIRED, ROUNDS, Interrupted, Procedure
from jaxdist.sites.protocol.round_logger import RoundLogger
from jaxdist.type_aliases import Log
from jaxdist.utils.result_warnings import WarningMessage

# A site that has missed its return so often in a row asks the others to wait for it after all.
MAX_MISSED_RETURNS = 3


class Outcome(NamedTuple):
    """How a site continues. Its processes send this to each other as JSON.

    Attributes:
      position: what its checkpoints store from now on.
      step: the step of its state, which may have skipped ahead.
      metrics: figures of the exchange.
      evaluation: the result for its current model, if the sites have evaluated it.
      seconds: how long to train, if rounds are timed.
      is_interrupted: whether it has to save and end, although the training is not over.
      error: why; empty if it was asked to stop.
      lacks_sites: whether that is because it has waited in vain for other sites.
    """

    position: Position
    step: int
    metrics: Mapping[str, float] = {}
    evaluation: EvaluationResult | None = None
    seconds: float = 0.0
    is_interrupted: bool = False
    error: str = ""
    lacks_sites: bool = False

    @property
    def error_type(self) -> type[Refused]:
        """The exception for its error, which determines the exit code."""
        return SitesMissing if self.lacks_sites else Refused


class Member:
    """One site's protocol. Run `join` once, `exchange` when a message is due, and `finish` at the end."""

    def __init__(self, config: ProtocolConfig, position: Position, log: Log) -> None:
        self._config = config
        self._log = log
        self._pacing = Pacing(config)
        self._logger = RoundLogger(config, None, log)
        self._evaluations = EvaluationHistory(config, self._log_at_step)
        self._exchanges = PendingExchanges(config, self._log_at_step)

        self._position = position
        self._step = position.start
        self._record = FORGOTTEN  # That of the newest round that this site has taken.
        self._evaluation: EvaluationResult | None = None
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
        return (yield from self._advance(step, self._start()))

    def exchange(self, step: int) -> Procedure[Outcome]:
        """Ends a round after its local steps, or launches one."""
        self._training_seconds = (yield requests.Now()) - self._steps_began_at
        self._exchanges.note_pace(self._training_seconds / max(step - self._step, 1))
        timed_round = self._run_round() if self._config.round_seconds else None
        return (yield from self._advance(step, timed_round))

    def keep_progress(self) -> None:
        """Notes that the site has restored its unsent steps after catching up."""
        self._position = self._position._replace(rejoined=0)

    def finish(self) -> Procedure[None]:
        """Says what has come of a training that is over, and tidies the shared folder."""
        with contextlib.suppress(Interrupted):  # The other sites store the rest of the final model.
            yield from self._exchanges.cancel()
            if self._is_over():
                self._log_result()
                yield from cleanup.prune_after_training(self._config, self._position, self._record)

    def _log_result(self) -> None:
        if self._position.is_stopped_early:
            self._log_at_step("the sites have decided to stop early")
        if self._position.best:
            self._log(f"the sites have chosen the model of step {self._position.best} as the best")
        if self._evaluation:
            self._logger.log_pooled_metrics(self._evaluation)
        self._logger.log_summary(self._position.taken, self._record)

    def _advance(self, step: int, first: Procedure[None] | None) -> Procedure[Outcome]:
        """Runs `first`, and then all that has to happen before the next local steps."""
        self._step = step
        self._metrics = {}
        self._evaluation = None
        began = yield requests.Now()
        try:
            try:
                if first is not None:
                    yield from first
                yield from self._prepare_steps()
            except retirement.BudgetSpent:
                yield from self._retire()
        except Interrupted as error:
            outcome = Outcome(self._position, self._step, is_interrupted=True, error=str(error))
            return outcome._replace(lacks_sites=isinstance(error, requests.WaitedInVain))

        now = yield requests.Now()
        self._steps_began_at = now
        self._idle_seconds = self._idle_seconds + now - began
        metrics = self._metrics
        if metrics:
            metrics["outer_seconds"] = round(self._idle_seconds, 3)
            if not self._config.is_lockstep:
                metrics["outer_share"] = self._logger.pop_gained_weight()
        if metrics or first:
            self._idle_seconds = 0.0
        seconds = self._pacing.seconds_left(now + self._writing_seconds, self._record)
        return Outcome(self._position, self._step, metrics, self._evaluation, seconds)

    def _start(self) -> Procedure[None]:
        # This comes first, because the new sites of a continuation need its model to register.
        yield from self._resume()
        is_first_round = self._position.taken == self._config.opening_round
        if self._config.awaits_partner and is_first_round and not self._is_over():
            yield from partners.await_partner(self._config, self._log)

    def _prepare_steps(self) -> Procedure[None]:
        # If this site's last update missed its round, it counts in a further one, without new steps.
        while not self._is_over() and (self._has_no_steps_left() or (yield from self._has_sent())):
            yield from self._run_round()
        if not (self._is_over() or self._is_observer()):
            yield from self._launch()
        # Exchanges that have been paid for finish first.
        if self._config.has_budget and not (self._is_over() or self._exchanges.has_pending()):
            yield from retirement.check_budget(self._config, self._step)

    def _has_sent(self) -> Procedure[bool]:
        """Whether a restarted site finds its message for the next round, and so can skip its steps."""
        config = self._config
        number = self._position.taken + 1
        if not config.has_budget or config.delay or self._rounds or self._is_observer():
            return False
        header = yield requests.Read(MESSAGES, number, config.site)
        if not (isinstance(header, Header) and names_match(header.version, self._position.version)):
            return False
        fault = yield requests.ReadBack(number)
        return not fault

    def _retire(self) -> Procedure[None]:
        config = self._config
        self._log_at_step(
            "the privacy budget is spent: this site sends nothing more, and waits for the final model"
        )

        yield from self._exchanges.cancel()
        self._is_away = True
        self._returns = 0
        while not self._is_over():
            reason = yield from retirement.await_the_end(config)
            if (yield from self._is_left_behind()):
                yield from self._recover()
                yield requests.Announce(config.site, RETIRED)
            else:
                yield from self._await_evaluation()
            if reason and not self._is_over():
                raise Interrupted(reason)

    def _is_over(self) -> bool:
        position = self._position
        return position.is_stopped_early or self._config.is_last(position.taken, self._record)

    def _has_no_steps_left(self) -> bool:
        if self._config.round_seconds:
            return self._step >= self._config.steps
        return self._step >= self._config.applied_at(self._position.taken + 1)

    def _is_observer(self) -> bool:
        return self._is_away and self._config.is_lockstep

    def _resume(self) -> Procedure[None]:
        config = self._config
        position = self._position
        taken = position.taken
        if config.first_step:
            yield from continuation.open_training(config, position, self._step, self._log)
        newest = max((yield requests.Numbers(ROUNDS)), default=0)
        if position.is_lost and not newest:
            raise Refused(
                f"{config.folder} has no round from which this site could continue: start it from the "
                "initial parameters, at step 0"
            )
        if taken > newest:
            yield from self._publish_own_model()

        record = FORGOTTEN
        if taken:
            record = yield requests.Read(ROUNDS, taken)
        self._record = record or FORGOTTEN
        self._logger = RoundLogger(config, record, self._log)
        self._pacing.note((yield requests.Now()))
        yield from self._withdraw_old_announcements()

        self._is_away = yield from observers.is_away(config)

        if position.is_due and not self._is_away:
            yield from self._run_round()
        elif position.is_lost or (yield from self._is_left_behind()):
            yield from self._recover()
        else:
            expected = self._record.sites if taken else config.first_sites()
            if config.is_lockstep and not self._is_away and config.site not in expected:
                yield requests.Announce(config.site, taken + 1)
            if self._step == position.start:  # It may have been stopped during the evaluation.
                yield from self._await_evaluation()

    def _publish_own_model(self) -> Procedure[None]:
        """An older copy has replaced the folder, so all continue from the model of this site."""
        position = self._position
        parts = list(range(self._config.snapshot_parts))
        yield requests.StoreSnapshot(position.taken, position.version, parts)
        yield requests.Flush()
        record = Round([self._config.site], position.version, position.version, step=position.start)
        yield requests.Create(ROUNDS, position.taken, record)

    def _withdraw_old_announcements(self) -> Procedure[None]:
        announced = yield requests.Announced()
        if announced.get(self._config.site) == RETIRED:  # It may have a new budget.
            yield requests.Announce(self._config.site, None)
        # Loops that have ended together start again one by one, and the first must wait for the others.
        yield [requests.Announce(site, None) for site, n in announced.items() if n == LEFT]

    def _is_left_behind(self) -> Procedure[bool]:
        """Whether the others are ahead without this site, or have another model.

        In lockstep, a killed site that the others still wait for repeats its steps, with the same results.
        """
        config = self._config
        taken = self._position.taken
        records = yield from recovery.read_chain(taken)
        if not records:
            return False
        repeats = config.repeats_steps and config.site in records[max(records)].sites
        is_behind = max(records) > taken and not repeats
        return is_behind or not recovery.can_replay_from(records, taken, self._position.version)

    def _encode(self, number: int) -> Procedure[Header]:
        """Computes the message of a round, and returns its header."""
        config = self._config
        position = self._position
        if config.awaits_sites and number == config.opening_round + 1:
            yield from partners.await_sites(config, self._log_at_step)
        if config.has_budget and not (yield requests.Spend()):
            raise retirement.BudgetSpent

        step = self._step
        steps = step - position.start
        if config.is_streaming:
            step = config.applied_at(number) - config.delay
            steps = config.count_fragment_steps(step, position.rejoined)

        if self._is_away and not config.is_lockstep:
            self._is_away = False
            yield requests.Announce(config.site, None)
        checkpoint_step = yield requests.Encode(number)
        return Header(
            version=position.version,
            saved=config.rounds_until(checkpoint_step) if config.repeats_steps else position.taken,
            step=step,
            steps=steps,
            examples=steps * config.examples,
            waited_seconds=self._waiting_seconds,
            weight=config.weight,
            evaluate_every=config.evaluate_every,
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
            header = yield from self._encode(number)
            yield from self._exchanges.launch(number, header, earlier_sketch)

    def _run_round(self) -> Procedure[None]:
        """Takes part in the next round, and ends with the model that results, or with a later one."""
        config = self._config
        number = self._position.taken + 1
        self._position = self._position._replace(is_due=True)
        if self._is_observer():
            yield from self._run_round_as_observer(number)
            return

        pending = yield from self._exchanges.wait_for(number)
        if pending and pending.result:
            open_round, record = pending.result
        else:
            header = yield from self._encode(number)
            open_round = OpenRound(config, number, header, self._log_at_step)
            record = yield from open_round.run(self._pacing.due)
        recovery.check_length(config, number, record)

        yield from self._measure_round(open_round, record, pending)
        yield from self._follow_record(number, record, open_round)
        if open_round.written_bytes and not self._is_over():
            yield from self._clean_up_if_due(since=number - 1)

    def _is_member(self, record: Round) -> bool:
        """Whether the next round starts from this site's model, and counts its message."""
        return (
            names_match(record.before, self._position.version) and self._config.site in record.sites
        )

    def _measure_round(
        self, open_round: OpenRound, record: Round, pending: PendingExchange | None
    ) -> Procedure[None]:
        now = yield requests.Now()
        open_at = open_round.open_at
        if self._is_member(record):  # The round was still open when this site had sent its message.
            open_at = max(open_at, open_round.began)
        self._pacing.note(now, open_at=open_at)

        waited = pending.waited_seconds if pending else now - open_round.began
        self._waiting_seconds = round(waited, 3)
        self._writing_seconds = open_round.writing_seconds
        self._add_metrics(
            outer_bytes_written=open_round.written_bytes or open_round.reused_bytes,
            outer_waiting_seconds=self._waiting_seconds,
        )
        if not self._config.is_lockstep:
            self._add_metrics(outer_local_steps=self._step - self._position.start)

    def _follow_record(self, number: int, record: Round, open_round: OpenRound) -> Procedure[None]:
        """Takes the outer step of a decided round, or catches up if this site was left out of it."""
        config = self._config
        has_same_model = names_match(record.before, self._position.version)
        is_member = self._is_member(record)
        # A late site that caught up at once would send only some of its fragments, and always the same.
        may_lag = config.is_streaming and not config.is_lockstep
        can_follow = is_member or (may_lag and has_same_model and bool(record.deliveries))
        if not (can_follow and (yield from self._is_genuine(number, record))):
            if config.is_lockstep and has_same_model and record.sites:
                self._log_at_step("the other sites did not wait for this one")
            yield requests.Release(number, counts=has_same_model and not config.is_lockstep)
            yield from self._recover()
            return

        self._returns = 0
        if not (yield from self._take_outer_step(number, record, open_round)):
            return

        is_late = not is_member and self._rounds_in_a_row >= 2 * config.fragments
        may_be_behind = is_late or not open_round.written_bytes
        if may_be_behind and (yield from self._is_left_behind()):
            yield from self._recover()
        else:
            yield from self._await_evaluation()

    def _clean_up_if_due(self, since: int) -> Procedure[None]:
        # Finding out what the others still need costs requests to an object store.
        interval = max(self._config.snapshots // 3, 1)
        taken = self._position.taken
        if taken // interval > since // interval:
            yield requests.InBackground(
                cleanup.prune_after_round(self._config, taken, self._record)
            )

    def _run_round_as_observer(self, number: int) -> Procedure[None]:
        """Ends a round as an observer, and returns to the others when all programs are compiled."""
        config = self._config
        yield requests.Encode(number)
        if config.delay:
            yield requests.Sketch()
        has_followed = yield from self._observe_round()
        if not has_followed or self._rounds < config.fragments or self._is_over():
            return

        yield from self._recover()
        if not self._is_over() and self._is_away and (yield from self._observe_round()):
            self._returns += 1
            yield from self._ask_to_be_awaited()

    def _observe_round(self) -> Procedure[bool]:
        """Takes the next round as an observer, and returns whether that was possible."""
        config = self._config
        number = self._position.taken + 1
        seconds = config.deadline_seconds + 2 * self._training_seconds
        record = yield from observers.observe_round(config, number, self._record, seconds)
        if record is None:
            yield from self._ask_to_be_awaited()
            return False

        recovery.check_length(config, number, record)
        has_same_model = names_match(record.before, self._position.version)
        if not (
            record.deliveries and has_same_model and (yield from self._is_genuine(number, record))
        ):
            yield requests.Release(number, counts=False)
            yield from self._recover()
        elif (yield from self._take_outer_step(number, record, None)):
            yield from self._await_evaluation()
            return True
        self._returns += 1
        return False

    def _ask_to_be_awaited(self) -> Procedure[None]:
        self._is_away = False
        yield requests.Announce(self._config.site, self._position.taken + 1)

    def _is_genuine(self, number: int, record: Round) -> Procedure[bool]:
        """A frozen site can create a removed record again. Nothing final may follow from that one."""
        if not (record.evaluators or self._config.is_last(number, record)):
            return True
        records = yield from recovery.read_chain(number)
        return recovery.can_replay_from(records, number, record.version)

    def _take_outer_step(
        self, number: int, record: Round, open_round: OpenRound | None
    ) -> Procedure[bool]:
        """Takes the outer step of a round, or else recovers and returns False. An observer passes None."""
        config = self._config
        if open_round and open_round.summed:
            summed = open_round.summed
        else:
            summed = yield from recovery.sum_round(config, number, record)
        if summed.fault and open_round:  # The others keep no messages for an observer.
            self._log_at_step(f"a message cannot be read: {summed.fault}")
        is_usable = not (
            summed.fault or self._has_drifted(number, record, summed.sketch, open_round)
        )
        if is_usable:
            yield from self._logger.log_changes(self._step, record)

        # From here until the position has moved, nothing may be interrupted.
        own_weights = [x.weight for x in record.deliveries if x.message_id == (config.site, number)]
        is_unused = record.is_void or 0 in own_weights
        yield requests.Release(number, counts=open_round is not None and not is_unused)
        if not is_usable:
            yield from self._recover(unusable=number)
            return False
        yield from self._apply_sum(number, record, is_observer=open_round is None)

        self._move_to_round(number, record)
        self._rounds += 1
        self._rounds_in_a_row += 1
        self._add_metrics(outer_jobs=len(record.members()), outer_bytes_read=summed.read_bytes)
        written = self._metrics.get("outer_bytes_written", 0)
        self._metrics["outer_bytes_written"] = written + summed.published_bytes
        yield from snapshots.store_if_due(config, number, record)
        return True

    def _apply_sum(self, number: int, record: Round, *, is_observer: bool) -> Procedure[None]:
        config = self._config
        step = config.step_after(number, record)
        schedules = recovery.list_furthest_messages(record)
        if record.is_void:
            self._log_at_step(
                "this fragment waits for its next turn, because too few sites have trained it"
            )
        else:
            # Statistics are outdated after a delay, but a round that may be the last has none.
            with_statistics = (
                not config.delay or bool(record.evaluators) or config.is_last(number, record)
            )
            yield requests.Apply(self._step if is_observer else step, schedules, with_statistics)

        if is_observer and step > self._step:
            yield requests.Load(number, [])
            yield requests.Adopt(step, schedules)
            self._position = self._position._replace(rejoined=step)

    def _has_drifted(
        self, number: int, record: Round, sketch: Sequence[float], open_round: OpenRound | None
    ) -> bool:
        """Whether this site has other outer parameters than the one that has decided a round."""
        config = self._config
        compared, recorded_sketch = record.earlier_sketch or (number, record.sketch)
        own_sketch = sketch if compared == number else self._sketches.get(compared, ())
        drift = distance(own_sketch, recorded_sketch)
        if drift <= 1:
            return False

        problem = (
            f"site {config.site} gets other parameters from round {compared} than site {record.by}"
        )
        if drift > recovery.DRIFT and open_round and open_round.written_bytes:
            raise Interrupted(
                f"{problem}: compare their outer optimizers, versions and devices; if this site is started "
                "again, it takes over the model of the other"
            )
        self._log_at_step(WarningMessage(f"{problem}, and takes over the model of the others"))
        return True

    def _recover(self, unusable: int = 0) -> Procedure[None]:
        """Takes over the model and the step of the others; see `Recovery` for `unusable`."""
        config = self._config
        position = self._position
        yield from self._exchanges.cancel()
        if self._returns >= MAX_MISSED_RETURNS:
            yield from self._ask_to_be_awaited()
        elif position.is_due and config.is_lockstep and not config.wait_for_restart:
            self._is_away = True

        catch_up = recovery.Recovery(
            config, position, self._step, unusable, self._log_at_step, self._is_away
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
            f"the other sites are at step {config.step_after(number, record)}: this one continues from "
            "there, with their parameters"
        )
        yield from self._await_evaluation()

    def _move_to_round(self, number: int, record: Round) -> None:
        """Notes that this site has the outer parameters after a round."""
        self._step = max(self._step, self._config.step_after(number, record))
        self._position = Position(
            number,
            self._step,
            record.version,
            best=self._position.best,
            rejoined=self._position.rejoined,
        )
        self._record = record
        self._evaluation = None
        self._logger.note_round(number, record)

    def _await_evaluation(self) -> Procedure[None]:
        if not self._record.evaluators:
            return
        position = self._position
        result = yield from self._evaluations.evaluate(position.taken, self._record, position.best)
        self._evaluation = result
        self._position = position._replace(
            is_stopped_early=result.stop and result.steps >= self._config.steps,
            best=result.best or position.best,
        )

    def _add_metrics(self, **metrics: float) -> None:
        self._metrics = metrics | self._metrics  # A further round without steps changes none.

    def _log_at_step(self, line: str) -> None:
        message = f"step {self._step}: {line}"
        if isinstance(line, WarningMessage):
            message = WarningMessage(message)
        self._log(message)
