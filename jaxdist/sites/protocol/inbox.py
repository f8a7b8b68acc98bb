"""The headers that a site has seen in an open round, and the record that it would propose from them."""

from collections.abc import Collection, Sequence

from jaxdist.sites.protocol import weights
from jaxdist.sites.protocol.records import (
    FORGOTTEN,
    CountedUpdate,
    MessageId,
    Metadata,
    Round,
    Totals,
    names_match,
)
from jaxdist.sites.protocol.requests import MESSAGES, ROUNDS, Numbers, Procedure, Read, Summed
from jaxdist.sites.protocol.rules import Rules
from jaxdist.type_aliases import Log
from jaxdist.utils.result_warnings import WarningMessage


class Inbox:
    """Reads each valid header once. An invalid message is looked at again, because its site may rewrite it.

    Attributes:
      before: the record of the previous round.
      counting: the valid messages that have not counted yet, and started from the right parameters.
    """

    def __init__(
        self,
        rules: Rules,
        number: int,
        before: Round,
        version: str,
        log: Log,
        counted: Sequence[int] = (),
    ) -> None:
        self.before = before
        self.counting: dict[MessageId, Metadata] = {}
        self._rules, self._number, self._log = rules, number, log
        # A late message counts in the next round of its fragment.
        self._previous = number - rules.fragments
        self._counted = counted or [self._previous] * rules.sites
        self._starts = {number: version}  # The version that each round starts from.
        self._damaged: set[MessageId] = set()  # Even their headers are invalid.
        self._rejected: dict[MessageId, str] = {}  # The tokens of the other invalid messages.
        self._named: set[MessageId] = set()

    def members(self) -> set[int]:
        """The sites that would count, in time or late."""
        return {site for site, _ in self.counting}

    def arrived(self) -> set[int]:
        """The sites that have sent a message for this round, even if it does not count."""
        return {site for site, n in (*self.counting, *self._rejected) if n == self._number}

    def fetch(self, sites: Collection[int]) -> Procedure[None]:
        """Looks for new messages of some sites."""
        number, counted = self._number, self._counted
        sites = [x for x in sites if (x, number) not in self.counting]
        behind = [x for x in sites if counted[x] < self._previous]
        places = [(x, number) for x in sites if x not in behind]
        stored = (yield [Numbers(MESSAGES, x) for x in behind]) if behind else []
        for site, numbers in zip(behind, stored, strict=True):
            wanted = range(number, counted[site], -self._rules.fragments)
            late = ((site, n) for n in numbers if n in wanted)
            places += [place for place in late if place not in self.counting]
        stamps = (yield [Read(MESSAGES, n, site) for site, n in places]) if places else []
        for place, stamp in zip(places, stamps, strict=True):
            if isinstance(stamp, str):
                self._damaged.add(place)
                self.name(place, stamp)
            elif stamp is not None and stamp.token != self._rejected.get(place):
                yield from self.add(place, stamp)

    def add(self, place: MessageId, stamp: Metadata) -> Procedure[None]:
        """Takes in a valid header."""
        self._damaged.discard(place)
        self._rejected.pop(place, None)
        self.counting[place], n = stamp, place[1]
        if n not in self._starts:
            self._starts[n] = ((yield Read(ROUNDS, n)) or FORGOTTEN).before
        if not names_match(stamp.version, self._starts[n]):
            self.reject(place, "it started from another model")

    def reject(self, place: MessageId, why: str) -> None:
        """Leaves out a message whose header is valid."""
        self._rejected[place] = self.counting.pop(place).token
        self.name(place, why)

    def accepts(self, updates: Sequence[CountedUpdate], summed: Summed) -> Procedure[bool]:
        """Whether the arrays were those of some updates. If not, it notes which is invalid or rewritten."""
        for update, stamp in zip(updates, [*summed.stamps, None], strict=False):
            place = update.site, update.number
            if stamp is None:
                self.counting.setdefault(place, Metadata(token=update.token))
                self.reject(place, summed.fault)
                return False
            if stamp.token != update.token:
                yield from self.add(place, stamp)
                return False
        return True

    def name(self, place: MessageId, why: str) -> None:
        """Tells the user that a message is ignored, unless that was done before."""
        if place not in self._named:
            self._named.add(place)
            self._log(f"the message of site {place[0]} for round {place[1]} is ignored: {why}")

    def step(self) -> int:
        """The step of the training after this round."""
        if self._rules.round_seconds is None:
            return self._rules.applied_at(self._number)
        return max([self.before.step, *(x.step for x in self.counting.values())])

    def may_end(self) -> bool:
        """Whether the training may end with this round: it is the last one, or an evaluation is due."""
        first, last = self._rules.step_after(self._number - 1, self.before), self.step()
        intervals = {every for x in self.counting.values() for every in x.evaluate_every}
        return last >= self._rules.steps or any(first // n < last // n for n in intervals)

    def proposal(self) -> Round:
        """The record of the round, without what is known only after the messages are summed."""
        rules, number, before = self._rules, self._number, self.before
        counting = self._comparable()
        so_far = before.totals or [Totals()] * rules.sites
        usual = so_far if self.step() >= rules.steps else ()
        weight = weights.of_round(rules, counting, number, usual)
        counted = [*self._counted]
        # A site that has just caught up has no steps for the messages that were in flight then.
        if (
            is_void := rules.delay > 0
            and len({site for (site, _), x in counting.items() if x.steps}) < rules.min_sites
        ):
            weight, counted = dict.fromkeys(weight, 0.0), [number] * rules.sites
        for site, n in (*counting, *self._rejected):
            counted[site] = max(counted[site], n)
        passed = {(site, n) for site, n in self._damaged if rules.is_lockstep or n <= counted[site]}
        ignored, on_time = (
            sorted({*passed, *self._rejected}),
            [x for x, n in counting if n == number],
        )
        evaluators = [x for x in on_time if counting[x, number].evaluate_every]
        return Round(
            on_time,
            self._starts[number],
            deliveries=[
                CountedUpdate(*place, x.step, weight[place], x.steps, x.token, x.signature)
                for place, x in counting.items()
            ],
            counted=() if rules.is_lockstep else counted,
            step=self.step(),
            by=rules.site,
            ignored=ignored,
            totals=weights.totals_after(
                so_far, counting, weight, ignored=ignored, number=number, fragments=rules.fragments
            ),
            summed=before.summed + (not is_void),
            is_void=is_void,
            last_step=rules.steps,
            evaluators=evaluators if self.may_end() else (),
        )

    def _comparable(self) -> dict[MessageId, Metadata]:
        """The messages in order. If one has no weight, as after an upgrade, the others lose theirs."""
        counting = dict(sorted(self.counting.items()))
        without = [site for (site, _), x in counting.items() if not x.weight]
        if len(without) in (0, len(counting)):
            return counting
        self._log(
            WarningMessage(
                f"no weights apply in this round, because site {without[0]} declares none"
            )
        )
        return {place: x._replace(weight=0.0) for place, x in counting.items()}
