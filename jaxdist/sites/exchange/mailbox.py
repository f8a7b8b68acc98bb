"""Answers the protocol's requests that move arrays between the store and the host, in any thread."""

import concurrent.futures
import contextvars
import itertools
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np

from jaxdist.errors import Refused
from jaxdist.processes.context import RunContext
from jaxdist.sites.exchange.message_programs import Message
from jaxdist.sites.exchange.slicing import SliceFormat, SliceMean, errors_like
from jaxdist.sites.folder import host_arrays, messages
from jaxdist.sites.folder.host_arrays import HostArrays
from jaxdist.sites.folder.message_metadata import message_folder, sign_update
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.sites.protocol.records import CountedUpdate, MessageId, Metadata, names_match
from jaxdist.sites.protocol.requests import SLICES, Summed
from jaxdist.sites.protocol.rules import Rules
from jaxdist.type_aliases import PyTree
from jaxdist.worker.shapes import size_bytes

SLICES_AT_ONCE = 16  # The owner of a slice holds those of so many messages.


@dataclass
class Mail:
    """What a site holds of one round.

    Attributes:
      message: its own message, on the devices, without the mean once that is in `outgoing`.
      outgoing: the slices of that message.
      stamp: the metadata with which this process has sent it; None if it has not.
      hashes: what `messages.write` has returned then.
      fetched: whole messages that were read.
      plan: the version of the plan that `slices` and `offered` belong to.
      slices: the published slices that were read.
      offered: with error feedback, each slice that this site has computed, and what its compression lost.
    """

    message: Any = None
    outgoing: dict[int, HostArrays] = field(default_factory=dict)
    stamp: Metadata | None = None
    hashes: dict[str, str] = field(default_factory=dict)
    fetched: dict[MessageId, tuple[HostArrays, Metadata]] = field(default_factory=dict)
    plan: str = ""
    slices: dict[int, HostArrays] = field(default_factory=dict)
    offered: dict[int, tuple[HostArrays, HostArrays]] = field(default_factory=dict)
    read_bytes: int = 0
    published_bytes: int = 0


class Mailbox:
    """The messages in memory. All processes call each method together; see `protocol/requests.py`.

    Args:
      like: `like(number)` returns the shapes of the message of a round.
      slice_format: `slice_format(number)` returns its format, after `like`.

    Attributes:
      rounds: the mail of each open round. Only one thread at a time works on a round.
      errors: the residual of the second compression, by fragment and slice.
    """

    def __init__(
        self,
        rules: Rules,
        shared: Shared,
        context: RunContext,
        like: Callable[[int], Message],
        slice_format: Callable[[int], SliceFormat],
    ) -> None:
        self.rounds: dict[int, Mail] = defaultdict(Mail)
        self._rules, self._shared, self._context = rules, shared, context
        self._like, self._slice_format = like, slice_format
        self.errors: dict[int, dict[int, HostArrays]] = {}

    def send(self, number: int, stamp: Sequence[Any], other: int | None) -> Metadata:
        """Writes the message. A link carries both directions at once, so another is read meanwhile."""
        mail, rules = self.rounds[number], self._rules
        if rules.slices and not mail.outgoing:
            mail.outgoing = host_arrays.split(
                host_arrays.of_tree(mail.message.mean), range(rules.slices)
            )
            mail.message = mail.message._replace(mean=())
        whole = Metadata(*stamp)._replace(
            size_bytes=size_bytes(self._like(number)), time=time.time()
        )
        ready = messages.ready(mail.message, whole, mail.outgoing)
        ready = ready._replace(stamp=sign_update(self._shared, number, ready.stamp))
        with concurrent.futures.ThreadPoolExecutor(1, "message") as pool:
            write = self.writer(message_folder(rules.site), number, ready)
            writing = pool.submit(contextvars.copy_context().run, write)
            if other is not None:
                self.fetch(number, [CountedUpdate(other, number, 0, 0.0)])
            mail.hashes = writing.result()
        mail.stamp = ready.stamp
        return ready.stamp

    def read_back(self, number: int) -> str:
        """Verifies the stored message of this site."""
        rules, like = self._rules, self._like(number)
        folder = message_folder(rules.site)
        mail = self.rounds[number]
        if mail.stamp is not None and messages.is_confirmed(
            self._shared, folder, number, mail.hashes, heartbeat=self._context.heartbeat
        ):
            return ""
        if rules.slices:
            return self.read([(folder, number, part) for part in range(rules.slices)], like.mean)[1]
        results, fault = self.read([(folder, number, None)], like)
        if fault and self._shared.has_checkpoints:
            try:
                self.read_onto_devices(folder, number, like)
            except Refused:
                return fault
            return ""
        if results and self.rounds[number].stamp is None:
            self.rounds[number].fetched[rules.site, number] = results[0]
        return fault

    def fetch(self, number: int, updates: Sequence[Any]) -> Summed:
        """Reads those messages that are not in memory yet."""
        mail, like = self.rounds[number], self._like(number)._replace(schedules=[])
        updates = [*map(CountedUpdate._make, updates)]
        new = [x for x in updates if self._stamp_of(number, x) is None]
        results, fault = self.read([(message_folder(x.site), x.number, None) for x in new], like)
        mail.fetched |= zip((x[:2] for x in new), results, strict=False)
        mail.read_bytes += len(results) * size_bytes(like)
        valid = updates[: updates.index(new[len(results)])] if fault else updates
        return Summed(
            stamps=[self._stamp_of(number, x) or mail.fetched[x[:2]][1] for x in valid], fault=fault
        )

    def take(self, number: int, update: CountedUpdate) -> tuple[PyTree, Metadata]:
        """The mean of a message on the devices, from memory or else from the store; raises `Refused`."""
        mail, like = self.rounds[number], self._like(number)._replace(schedules=[])
        if (stamp := self._stamp_of(number, update)) is None:
            message, stamp = self.read_onto_devices(
                message_folder(update.site), update.number, like
            )
            mail.read_bytes += size_bytes(like)
        elif stamp is mail.stamp:
            message = mail.message
        else:
            message = host_arrays.on_devices(mail.fetched.pop(update[:2])[0], like)
        return message.mean, stamp

    def _stamp_of(self, number: int, update: CountedUpdate) -> Metadata | None:
        """The metadata of a message if it is in memory."""
        mail, place = self.rounds[number], update[:2]
        sent = mail.stamp if place == (self._rules.site, number) else None
        stamps = sent, mail.fetched.get(place, (None, None))[1]
        return next((x for x in stamps if x and names_match(x.token, update.token)), None)

    def reduce_slice(
        self, number: int, attempt: int, version: str, part: int, updates: Sequence[Any]
    ) -> Summed:
        """Averages a slice of some messages, and publishes it."""
        mail, like, stamps = self._of_plan(number, version), self._like(number).mean, []
        mean, size = (
            SliceMean(like, self._slice_format(number)),
            size_bytes(like) // self._rules.slices,
        )
        for start in range(0, len(updates), SLICES_AT_ONCE):
            some = [*map(CountedUpdate._make, updates[start : start + SLICES_AT_ONCE])]
            new = [x for x in some if self._stamp_of(number, x) is None]
            results, fault = self.read(
                [(message_folder(x.site), x.number, part) for x in new], like
            )
            mail.read_bytes += len(results) * size
            for update in some:
                if update in new and not results:
                    return Summed(stamps=stamps, fault=fault)
                arrays, stamp = (
                    results.pop(0) if update in new else (mail.outgoing[part], mail.stamp)
                )
                stamps.append(stamp)
                if stamp is None or stamp.token != update.token:
                    return Summed(stamps=stamps)
                mean.add(arrays, update.weight)
        errors = self.errors.get(self._rules.fragment_of(number), {}).get(part, {})
        arrays, errors = mean.result(errors, number, part)
        ready = messages.ready((), Metadata(version), {part: arrays})
        mail.published_bytes += size
        self.writer(f"{SLICES}/{number}/{attempt}", part, ready)()
        mail.offered |= {part: (arrays, errors)} if errors else {}
        return Summed(stamps=stamps)

    def fetch_slices(self, number: int, attempt: int, version: str, parts: Sequence[int]) -> Summed:
        """Reads those published slices that are not in memory yet."""
        mail, like = self._of_plan(number, version), self._like(number).mean
        new = [part for part in parts if part not in mail.slices]
        results, fault = self.read(
            [(f"{SLICES}/{number}/{attempt}", part, part) for part in new], like
        )
        for part, (arrays, stamp) in zip(new, results, strict=False):
            if stamp.version != version:
                return Summed(fault=f"slice {part} of round {number} belongs to another plan")
            mail.slices[part] = arrays
            mail.read_bytes += size_bytes(like) // self._rules.slices
        return Summed(fault=fault)

    def take_slices(self, number: int) -> PyTree:
        """All published slices on the devices, like the mean of a message."""
        slices = self.rounds[number].slices
        arrays = host_arrays.joined([slices[part] for part in range(self._rules.slices)])
        return host_arrays.on_devices(arrays, self._like(number).mean)

    def _of_plan(self, number: int, version: str) -> Mail:
        if (mail := self.rounds[number]).plan != version:
            mail.plan, mail.slices, mail.offered = version, {}, {}
        return mail

    def release(self, number: int, is_applied: bool) -> None:
        """Frees a round. The residual of a slice stays as it is if another site has published it first."""
        mail, fragment = self.rounds.pop(number, Mail()), self._rules.fragment_of(number)
        before = self.errors.get(fragment, {})
        if mail.offered and len(mail.slices) == self._rules.slices and is_applied:
            self.errors[fragment] = {
                part: left
                if _is_same(mine, mail.slices[part])
                else before.get(part) or _zeros_like(left)
                for part, (mine, left) in mail.offered.items()
            }

    def errors_like(self, fragment: int) -> PyTree:
        """The shapes of the `errors` of all slices of a fragment."""
        number = next(n for n in itertools.count(1) if self._rules.fragment_of(n) == fragment)
        return errors_like(self._like(number).mean, self._slice_format(number))

    def read(
        self, sources: Sequence[messages.Source], like: PyTree
    ) -> tuple[list[tuple[HostArrays, Metadata]], str]:
        """See `messages.fetch`."""
        return (
            messages.fetch(self._shared, sources, like, heartbeat=self._context.heartbeat)
            if sources
            else ([], "")
        )

    def read_onto_devices(self, folder: str, number: int, like: PyTree) -> tuple[PyTree, Metadata]:
        """See `messages.read`."""
        return messages.read(self._shared, folder, number, like, heartbeat=self._context.heartbeat)

    def writer(
        self, folder: str, number: int, ready: messages.Ready
    ) -> Callable[[], dict[str, str]]:
        """The function that writes a message, a slice or a snapshot."""
        watch = {
            "assert_lock_held": self._context.assert_lock_held,
            "heartbeat": self._context.heartbeat,
        }
        return partial(messages.write, self._shared, folder, number, ready, **watch)


def _is_same(first: HostArrays, second: HostArrays) -> bool:
    return all(
        block.tobytes() == second[name].blocks[box].tobytes()
        for name, x in first.items()
        for box, block in x.blocks.items()
    )


def _zeros_like(arrays: HostArrays) -> HostArrays:
    return {
        name: x._replace(blocks={box: np.zeros_like(b) for box, b in x.blocks.items()})
        for name, x in arrays.items()
    }
