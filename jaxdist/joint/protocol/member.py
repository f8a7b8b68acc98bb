"""The life of a site: it joins, meets the others after each round, and ends when all do.

local steps -> meeting -> outer step -> verdict, if one is due -> local steps, or the end
                  |            ^
                  +-> recovery-+     if the site was late, has another model, or cannot read a message
"""

import math
from collections.abc import Mapping
from typing import NamedTuple

from jaxdist.joint.protocol import cleanup, recovery, requests
from jaxdist.joint.protocol.evaluation import Verdicts
from jaxdist.joint.protocol.meeting import Meeting
from jaxdist.joint.protocol.narration import Narrator, listed
from jaxdist.joint.protocol.pacing import Pacing
from jaxdist.joint.protocol.records import (
    FORGOTTEN,
    Metadata,
    Round,
    Verdict,
    distance,
    names_match,
)
from jaxdist.joint.protocol.requests import ROUNDS, Interrupted, Procedure
from jaxdist.joint.protocol.rules import Position, Rules
from jaxdist.type_aliases import Log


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
    """The protocol of one site. Run `join` once, `exchange` after each round, and `finish` at the end."""

    def __init__(self, rules: Rules, position: Position, log: Log) -> None:
        self._rules, self._position, self._log = rules, position, log
        self._step, self._record = position.start, FORGOTTEN
        self._pacing, self._narrator = Pacing(rules), Narrator(rules, None, log)
        self._verdicts = Verdicts(rules, self._say)
        self._verdict: Verdict | None = None
        self._metrics: dict[str, float] = {}
        # The seconds that the previous meeting spent writing and waiting.
        self._writing = self._waiting = 0.0

    def join(self, step: int) -> Procedure[Outcome]:
        """Finishes the round in which this site was stopped, or catches up with the others."""
        return (yield from self._advance(step, self._resume()))

    def exchange(self, step: int) -> Procedure[Outcome]:
        """Ends a round after its local steps."""
        return (yield from self._advance(step, self._meet()))

    def finish(self) -> Procedure[None]:
        """Says what has come of a training that is over, and tidies the shared folder."""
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
        yield from cleanup.after_training(self._rules, self._position)

    def _advance(self, step: int, first: Procedure[None]) -> Procedure[Outcome]:
        self._step, self._metrics, self._verdict = step, {}, None
        began = yield requests.Now()
        try:
            yield from first
            # If this site's last update missed its round, it counts in a further one, without new steps.
            while self._has_no_steps_left() and not self._is_over():
                yield from self._meet()
        except Interrupted as error:
            return Outcome(self._position, self._step, is_interrupted=True, error=str(error))
        now, metrics = (yield requests.Now()), self._metrics
        if metrics:
            metrics["outer_seconds"] = round(now - began, 3)
            if not self._rules.is_lockstep:
                metrics["outer_share"] = self._narrator.gained()
        seconds = self._pacing.seconds_left(now + self._writing, self._record)
        return Outcome(self._position, self._step, metrics, self._verdict, seconds)

    def _is_over(self) -> bool:
        position = self._position
        return position.is_stopped_early or self._rules.is_last(position.taken, self._record)

    def _has_no_steps_left(self) -> bool:
        rules, number = self._rules, self._position.taken + 1
        return self._step >= (rules.steps if rules.round_seconds else number * rules.period)

    def _resume(self) -> Procedure[None]:
        rules, position, taken = self._rules, self._position, self._position.taken
        if taken > max((yield requests.Numbers(ROUNDS)), default=0):
            # An older copy has replaced the folder, so all continue from the model of this site.
            yield requests.StoreSnapshot(taken, position.version)
            yield requests.Flush()
            record = Round([rules.site], position.version, position.version, step=position.start)
            yield requests.Create(ROUNDS, taken, record)
        record = (yield requests.Read(ROUNDS, taken)) if taken else FORGOTTEN
        self._record, self._narrator = record or FORGOTTEN, Narrator(rules, record, self._log)
        self._pacing.note((yield requests.Now()))
        if position.is_due:
            yield from self._meet()
        elif (yield from self._is_left_behind()):
            yield from self._recover()
        else:
            if rules.is_lockstep and taken and rules.site not in self._record.sites:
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
        repeats = rules.is_lockstep and rules.site in records[max(records)].sites
        is_behind = max(records) > taken and not repeats
        return is_behind or not recovery.leads_on(records, taken, self._position.version)

    def _meet(self) -> Procedure[None]:
        rules, position, step = self._rules, self._position, self._step
        number, steps = position.taken + 1, step - position.start
        self._position = position._replace(is_due=True)
        stamp = Metadata(position.version, 0, step, steps, steps * rules.examples)._replace(
            waited_seconds=self._waiting, weight=rules.weight, evaluate_every=rules.evaluate_every
        )
        meeting = Meeting(rules, number, stamp, self._say)
        record = yield from meeting.attend(self._pacing.due)
        recovery.check_length(rules, number, record)
        now, is_same = (yield requests.Now()), names_match(record.before, position.version)
        is_member = is_same and rules.site in record.sites
        self._pacing.note(
            now, open_at=max(meeting.open_at, meeting.began if is_member else -math.inf)
        )
        self._writing, self._waiting = meeting.writing_seconds, round(now - meeting.began, 3)
        self._measure(
            outer_bytes_written=meeting.written_bytes, outer_waiting_seconds=self._waiting
        )
        if not rules.is_lockstep:
            self._measure(outer_local_steps=steps)
        if is_member and (yield from self._is_genuine(number, record)):
            yield from self._take(number, record, meeting)
        else:
            if rules.is_lockstep and is_same and record.sites:
                self._say("the other sites did not wait for this one")
            yield requests.Release(counts=is_same and not rules.is_lockstep)
            yield from self._recover()
        # Finding out what the others still need costs requests to an object store.
        every, taken = max(rules.snapshots // 3, 1), self._position.taken
        if (
            meeting.written_bytes
            and taken // every > position.taken // every
            and not self._is_over()
        ):
            yield requests.InBackground(cleanup.after_round(rules, taken, self._record))

    def _is_genuine(self, number: int, record: Round) -> Procedure[bool]:
        """A frozen site can create a removed record again. Nothing final may follow from that one."""
        if not (record.evaluators or self._rules.is_last(number, record)):
            return True
        return recovery.leads_on((yield from recovery.chain(number)), number, record.version)

    def _take(self, number: int, record: Round, meeting: Meeting) -> Procedure[None]:
        """Takes the outer step of a round in which this site counts."""
        rules = self._rules
        summed = meeting.summed or (yield from recovery.sum_round(rules, number, record))
        yield requests.Release(counts=True)
        if summed.fault:
            self._say(f"a message cannot be read: {summed.fault}")
            return (yield from self._recover(unusable=number))
        if (apart := distance(summed.sketch, record.sketch)) > 1:
            line = (
                f"site {rules.site} gets other parameters from round {number} than site {record.by}"
            )
            if apart > recovery.DRIFT and meeting.written_bytes:
                raise Interrupted(
                    f"{line}: compare their outer optimizers, versions and devices; if this site is started "
                    "again, it takes over the model of the other"
                )
            self._say(f"warning: {line}, and takes over the model of the others")
            return (yield from self._recover(unusable=number))
        self._narrator.changes(self._step, record)
        yield requests.Apply(rules.step_after(number, record), recovery.furthest(record))
        self._arrive(number, record)
        self._measure(outer_jobs=len(record.members()), outer_bytes_read=summed.read_bytes)
        is_due = rules.topology is None and (record.absent or number % rules.snapshots == 0)
        if (is_due or self._is_over()) and record.by == rules.site:
            yield requests.StoreSnapshot(number, record.version)
        if not meeting.written_bytes and (yield from self._is_left_behind()):
            return (yield from self._recover())
        yield from self._await_verdict()

    def _recover(self, unusable: int = 0) -> Procedure[None]:
        rules, position = self._rules, self._position
        way = recovery.Recovery(rules, position, self._step, unusable, self._say)
        if reached := (yield from way.run()):
            if reached[0] > position.taken + position.is_due:
                self._pacing.note((yield requests.Now()))
            self._step = way.step
            self._arrive(*reached)
            self._log(
                f"the other sites are at step {rules.step_after(*reached)}: this one continues from there, "
                "with their parameters"
            )
            yield from self._await_verdict()

    def _arrive(self, number: int, record: Round) -> None:
        """Notes that this site has the outer parameters after a round."""
        self._step = max(self._step, self._rules.step_after(number, record))
        self._position = Position(number, self._step, record.version, best=self._position.best)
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
        warning = "warning: " * line.startswith("warning: ")
        self._log(f"{warning}step {self._step}: {line.removeprefix(warning)}")
