"""The headers that a site has seen in an open round, and the record that it would propose from them."""

from collections.abc import Collection, Sequence

from jaxdist.sites.protocol import weights
from jaxdist.sites.protocol.config import ProtocolConfig
from jaxdist.sites.protocol.polling import read_round
from jaxdist.sites.protocol.records import (
    CountedUpdate,
    Header,
    MessageId,
    Round,
    Totals,
    names_match,
)
from jaxdist.sites.protocol.requests import MESSAGES, Numbers, Procedure, Read, Summed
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
        config: ProtocolConfig,
        number: int,
        before: Round,
        version: str,
        log: Log,
        counted: Sequence[int] = (),
    ) -> None:
        self.before = before
        self.min_sites = config.min_sites  # Sites without a budget can lower it.
        self.counting: dict[MessageId, Header] = {}
        self._config = config
        self._number = number
        self._log = log
        # A late message counts in the next round of its fragment.
        self._previous = number - config.fragments
        self._counted = counted or [self._previous] * config.sites
        self._start_versions = {number: version}  # The version that each round starts from.
        self._damaged: set[MessageId] = set()  # Even their headers are invalid.
        self._rejected: dict[MessageId, str] = {}  # The tokens of the other invalid messages.
        self._logged: set[MessageId] = set()

    def members(self) -> set[int]:
        """The sites that would count, in time or late."""
        return {site for site, _ in self.counting}

    def arrived_sites(self) -> set[int]:
        """The sites that have sent a message for this round, even if it does not count."""
        return {site for site, n in (*self.counting, *self._rejected) if n == self._number}

    def fetch(self, sites: Collection[int]) -> Procedure[None]:
        """Looks for new messages of some sites."""
        message_ids = yield from self._list_unread(sites)
        if not message_ids:
            return

        headers = yield [Read(MESSAGES, number, site) for site, number in message_ids]
        for message_id, header in zip(message_ids, headers, strict=True):
            if isinstance(header, str):
                self._damaged.add(message_id)
                self.log_ignored(message_id, header)
            elif header is not None and header.token != self._rejected.get(message_id):
                yield from self.add(message_id, header)

    def _list_unread(self, sites: Collection[int]) -> Procedure[list[MessageId]]:
        """The messages to look for. A site that has missed rounds may have sent late ones."""
        sites = [site for site in sites if (site, self._number) not in self.counting]
        behind = [site for site in sites if self._counted[site] < self._previous]
        message_ids = [(site, self._number) for site in sites if site not in behind]
        if not behind:
            return message_ids

        listings = yield [Numbers(MESSAGES, site) for site in behind]
        for site, numbers in zip(behind, listings, strict=True):
            uncounted = range(self._number, self._counted[site], -self._config.fragments)
            message_ids += [(site, number) for number in numbers if number in uncounted]
        return [message_id for message_id in message_ids if message_id not in self.counting]

    def add(self, message_id: MessageId, header: Header) -> Procedure[None]:
        """Takes in a valid header."""
        self._damaged.discard(message_id)
        self._rejected.pop(message_id, None)
        self.counting[message_id] = header

        _, number = message_id
        if number not in self._start_versions:
            record = yield from read_round(number)
            self._start_versions[number] = record.before
        if not names_match(header.version, self._start_versions[number]):
            self.reject(message_id, "it started from another model")

    def reject(self, message_id: MessageId, reason: str) -> None:
        """Leaves out a message whose header is valid."""
        self._rejected[message_id] = self.counting.pop(message_id).token
        self.log_ignored(message_id, reason)

    def accepts(self, updates: Sequence[CountedUpdate], summed: Summed) -> Procedure[bool]:
        """Whether the arrays were those of some updates. If not, it notes which is invalid or rewritten."""
        for update, header in zip(updates, [*summed.headers, None], strict=False):
            message_id = update.site, update.number
            if header is None:
                self.counting.setdefault(message_id, Header(token=update.token))
                self.reject(message_id, summed.fault)
                return False
            if header.token != update.token:
                yield from self.add(message_id, header)
                return False
        return True

    def log_ignored(self, message_id: MessageId, reason: str) -> None:
        """Tells the user that a message is ignored, unless that was done before."""
        if message_id not in self._logged:
            self._logged.add(message_id)
            site, number = message_id
            self._log(f"the message of site {site} for round {number} is ignored: {reason}")

    def step(self) -> int:
        """The step of the training after this round."""
        if self._config.round_seconds is None:
            return self._config.applied_at(self._number)
        return max([self.before.step, *(x.step for x in self.counting.values())])

    def may_end(self) -> bool:
        """Whether the training may end with this round: it is the last one, or an evaluation is due."""
        first = self._config.step_after(self._number - 1, self.before)
        last = self.step()
        intervals = {every for x in self.counting.values() for every in x.evaluate_every}
        return last >= self._config.steps or any(first // n < last // n for n in intervals)

    def propose_record(self) -> Round:
        """The record of the round, without what is known only after the messages are summed."""
        config = self._config
        number = self._number
        counting = self._unify_weights()
        totals = self.before.totals or [Totals()] * config.sites
        is_last = self.step() >= config.steps
        message_weights = weights.weigh_messages(
            config, counting, number, totals if is_last else ()
        )

        # A site that has just caught up has no steps for the exchanges that were pending then.
        sites_with_steps = {site for (site, _), header in counting.items() if header.steps}
        is_void = config.delay > 0 and len(sites_with_steps) < self.min_sites
        counted = list(self._counted)
        if is_void:
            message_weights = dict.fromkeys(message_weights, 0.0)
            counted = [number] * config.sites
        for site, n in (*counting, *self._rejected):
            counted[site] = max(counted[site], n)

        # With a quorum, a damaged message may still be rewritten, and count in a later round.
        expired = {
            (site, n) for site, n in self._damaged if config.is_lockstep or n <= counted[site]
        }
        ignored = sorted({*expired, *self._rejected})
        on_time = [site for site, n in counting if n == number]
        evaluators = [site for site in on_time if counting[site, number].evaluate_every]
        updates = [
            CountedUpdate(
                *message_id, x.step, message_weights[message_id], x.steps, x.token, x.signature
            )
            for message_id, x in counting.items()
        ]
        totals = weights.update_totals(
            totals,
            counting,
            message_weights,
            ignored=ignored,
            number=number,
            fragments=config.fragments,
        )
        return Round(
            sites=on_time,
            before=self._start_versions[number],
            deliveries=updates,
            counted=() if config.is_lockstep else counted,
            step=self.step(),
            by=config.site,
            ignored=ignored,
            totals=totals,
            summed=self.before.summed if is_void else self.before.summed + 1,
            is_void=is_void,
            last_step=config.steps,
            evaluators=evaluators if self.may_end() else (),
        )

    def _unify_weights(self) -> dict[MessageId, Header]:
        """The messages in order. If one has no weight, as after an upgrade, the others lose theirs."""
        counting = dict(sorted(self.counting.items()))
        unweighted = [site for (site, _), x in counting.items() if not x.weight]
        if len(unweighted) in (0, len(counting)):
            return counting
        self._log(
            WarningMessage(
                f"no weights apply in this round, because site {unweighted[0]} declares none"
            )
        )
        return {message_id: x._replace(weight=0.0) for message_id, x in counting.items()}
