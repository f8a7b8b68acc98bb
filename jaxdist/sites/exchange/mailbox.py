"""Answers the protocol's requests that move arrays between the store and the host, in any thread."""

import concurrent.futures
import contextvars
import itertools
import operator
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np

from jaxdist.errors import Refused
from jaxdist.processes import coordinator
from jaxdist.processes.context import RunContext
from jaxdist.sites.exchange.message_programs import Message
from jaxdist.sites.exchange.slicing import SliceFormat, SliceMean, errors_like
from jaxdist.sites.folder import host_arrays, messages
from jaxdist.sites.folder.attestations import attest
from jaxdist.sites.folder.declarations import Guarantee
from jaxdist.sites.folder.host_arrays import HostArray, HostArrays
from jaxdist.sites.folder.message_headers import message_folder, sign_update
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.sites.protocol.config import ProtocolConfig
from jaxdist.sites.protocol.records import CountedUpdate, Header, MessageId, names_match
from jaxdist.sites.protocol.requests import SLICES, Summed
from jaxdist.type_aliases import PyTree
from jaxdist.worker.shapes import size_bytes

SLICES_AT_ONCE = 16  # The owner of a slice holds those of so many messages.


@dataclass
class Mail:
    """What a site holds of one round.

    Attributes:
      message: its own message, on the devices, without the mean once that is in `outgoing`.
      outgoing: the slices of that message.
      header: the header with which this process has sent it; None if it has not.
      hashes: what `messages.write` has returned then.
      fetched: whole messages that were read.
      plan: the version of the plan that `slices` and `offered` belong to.
      slices: the published slices that were read.
      offered: with error feedback, each slice that this site has computed, and what its compression lost.
    """

    message: Message | None = None
    outgoing: dict[int, HostArrays] = field(default_factory=dict)
    header: Header | None = None
    hashes: dict[str, str] = field(default_factory=dict)
    fetched: dict[MessageId, tuple[HostArrays, Header]] = field(default_factory=dict)
    plan: str = ""
    slices: dict[int, HostArrays] = field(default_factory=dict)
    offered: dict[int, tuple[HostArrays, HostArrays]] = field(default_factory=dict)
    read_bytes: int = 0
    published_bytes: int = 0


class Mailbox:
    """The messages in memory. All processes call each method together; see `protocol/requests.py`.

    Args:
      message_like: `message_like(number)` returns the shapes of the message of a round.
      slice_format: `slice_format(number)` returns its format, after `message_like`.

    Attributes:
      rounds: the mail of each open round. Only one thread at a time works on a round.
      errors: the residual of the second compression, by fragment and slice.
      guarantee: the differential privacy of this site, which it signs with each message.
      transfer: calls the functions that read from the store.
    """

    def __init__(
        self,
        config: ProtocolConfig,
        shared: Shared,
        context: RunContext,
        message_like: Callable[[int], Message],
        slice_format: Callable[[int], SliceFormat],
    ) -> None:
        self.rounds: dict[int, Mail] = defaultdict(Mail)
        self.errors: dict[int, dict[int, HostArrays]] = {}
        self.guarantee: Guarantee | None = None
        self.transfer: messages.Transfer = operator.call
        self._config = config
        self._shared = shared
        self._context = context
        self._message_like = message_like
        self._slice_format = slice_format

    def send(self, number: int, header: Sequence[Any], other: int | None) -> Header:
        """Writes the message. A link carries both directions at once, so another is read meanwhile."""
        config = self._config
        mail = self.rounds[number]
        assert mail.message is not None, "a message is encoded before it is sent"
        if config.slices and not mail.outgoing:
            mail.outgoing = host_arrays.split(
                host_arrays.from_tree(mail.message.mean), range(config.slices)
            )
            mail.message = mail.message._replace(mean=())

        header = Header(*header)  # All processes but the first get it as a list.
        header = header._replace(
            size_bytes=size_bytes(self._message_like(number)), time=time.time()
        )
        prepared = messages.prepare(mail.message, header, mail.outgoing)
        if (
            self._shared.signer is not None and coordinator.is_first()
        ):  # It alone writes the header.
            attestation = attest(self._shared, number, header.version, self.guarantee)
            signed = sign_update(self._shared, number, prepared.header, attestation)
            prepared = prepared._replace(header=signed)

        with concurrent.futures.ThreadPoolExecutor(1, "message") as pool:
            write = self.make_writer(message_folder(config.site), number, prepared)
            writing = pool.submit(contextvars.copy_context().run, write)
            if other is not None:
                self.fetch(number, [CountedUpdate(other, number, 0, 0.0)])
            mail.hashes = writing.result()
        mail.header = prepared.header
        return prepared.header

    def read_back(self, number: int) -> str:
        """Verifies the stored message of this site."""
        config = self._config
        like = self._message_like(number)
        folder = message_folder(config.site)
        mail = self.rounds[number]
        if mail.header is not None and messages.is_confirmed(
            self._shared, folder, number, mail.hashes, heartbeat=self._context.heartbeat
        ):
            return ""

        if config.slices:
            _, fault = self.read(
                [(folder, number, part) for part in range(config.slices)], like.mean
            )
            return fault

        results, fault = self.read([(folder, number, None)], like)
        if fault and self._shared.has_checkpoints:
            try:
                self.read_onto_devices(folder, number, like)
            except Refused:
                return fault
            return ""
        if results and mail.header is None:
            mail.fetched[config.site, number] = results[0]
        return fault

    def fetch(self, number: int, updates: Sequence[Any]) -> Summed:
        """Reads those messages that are not in memory yet."""
        mail = self.rounds[number]
        like = self._message_like(number)._replace(schedules=[])
        updates = [CountedUpdate(*fields) for fields in updates]
        unread = [update for update in updates if self._find_header(number, update) is None]
        results, fault = self.read([(message_folder(x.site), x.number, None) for x in unread], like)
        for update, result in zip(unread, results, strict=False):
            mail.fetched[update.message_id] = result
        mail.read_bytes += len(results) * size_bytes(like)

        if fault:
            first_invalid = unread[len(results)]
            updates = updates[: updates.index(first_invalid)]
        # A rewritten message has another token, which the protocol has to see.
        headers = [self._find_header(number, x) or mail.fetched[x.message_id][1] for x in updates]
        return Summed(headers=headers, fault=fault)

    def take(self, number: int, update: CountedUpdate) -> tuple[PyTree, Header]:
        """The mean of a message on the devices, from memory or else from the store; raises `Refused`."""
        mail = self.rounds[number]
        like = self._message_like(number)._replace(schedules=[])
        header = self._find_header(number, update)
        if header is None:
            message, header = self.read_onto_devices(
                message_folder(update.site), update.number, like
            )
            mail.read_bytes += size_bytes(like)
        elif header is mail.header and mail.message is not None:
            message = mail.message
        else:
            arrays, _ = mail.fetched.pop(update.message_id)
            message = host_arrays.put_on_devices(arrays, like)
        return message.mean, header

    def _find_header(self, number: int, update: CountedUpdate) -> Header | None:
        """The header of a message if it is in memory."""
        mail = self.rounds[number]
        is_own = update.message_id == (self._config.site, number)
        if is_own and mail.header and names_match(mail.header.token, update.token):
            return mail.header
        if update.message_id in mail.fetched:
            _, header = mail.fetched[update.message_id]
            if names_match(header.token, update.token):
                return header
        return None

    def reduce_slice(
        self, number: int, attempt: int, version: str, part: int, updates: Sequence[Any]
    ) -> Summed:
        """Averages a slice of some messages, and publishes it."""
        mail = self._switch_to_plan(number, version)
        like = self._message_like(number).mean
        slice_bytes = size_bytes(like) // self._config.slices
        updates = [CountedUpdate(*fields) for fields in updates]

        mean = SliceMean(like, self._slice_format(number))
        headers = []
        for start in range(0, len(updates), SLICES_AT_ONCE):
            batch = updates[start : start + SLICES_AT_ONCE]
            unread = [update for update in batch if self._find_header(number, update) is None]
            sources = [(message_folder(update.site), update.number, part) for update in unread]
            results, fault = self.read(sources, like)
            mail.read_bytes += len(results) * slice_bytes
            for update in batch:
                if update not in unread:
                    arrays = mail.outgoing[part]
                    header = mail.header
                elif results:
                    arrays, header = results.pop(0)
                else:
                    return Summed(headers=headers, fault=fault)
                headers.append(header)
                if header is None or header.token != update.token:
                    return Summed(headers=headers)
                mean.add(arrays, update.weight)

        errors = self.errors.get(self._config.fragment_index(number), {}).get(part, {})
        arrays, errors = mean.encode(errors, number, part)
        prepared = messages.prepare((), Header(version), {part: arrays})
        mail.published_bytes += slice_bytes
        write = self.make_writer(f"{SLICES}/{number}/{attempt}", part, prepared)
        write()
        if errors:
            mail.offered[part] = (arrays, errors)
        return Summed(headers=headers)

    def fetch_slices(self, number: int, attempt: int, version: str, parts: Sequence[int]) -> Summed:
        """Reads those published slices that are not in memory yet."""
        mail = self._switch_to_plan(number, version)
        like = self._message_like(number).mean
        unread = [part for part in parts if part not in mail.slices]
        results, fault = self.read(
            [(f"{SLICES}/{number}/{attempt}", part, part) for part in unread], like
        )

        for part, (arrays, header) in zip(unread, results, strict=False):
            if header.version != version:
                return Summed(fault=f"slice {part} of round {number} belongs to another plan")
            mail.slices[part] = arrays
            mail.read_bytes += size_bytes(like) // self._config.slices
        return Summed(fault=fault)

    def take_slices(self, number: int) -> PyTree:
        """All published slices on the devices, like the mean of a message."""
        slices = self.rounds[number].slices
        arrays = host_arrays.join([slices[part] for part in range(self._config.slices)])
        return host_arrays.put_on_devices(arrays, self._message_like(number).mean)

    def _switch_to_plan(self, number: int, version: str) -> Mail:
        mail = self.rounds[number]
        if mail.plan != version:
            mail.plan = version
            mail.slices = {}
            mail.offered = {}
        return mail

    def release(self, number: int, is_applied: bool) -> None:
        """Frees a round. The residual of a slice stays as it is if another site has published it first."""
        mail = self.rounds.pop(number, Mail())
        if not (is_applied and mail.offered and len(mail.slices) == self._config.slices):
            return

        fragment = self._config.fragment_index(number)
        old_errors = self.errors.get(fragment, {})
        new_errors = {}
        for part, (own_slice, error) in mail.offered.items():
            if _is_same(own_slice, mail.slices[part]):
                new_errors[part] = error
            else:
                new_errors[part] = old_errors.get(part) or _zeros_like(error)
        self.errors[fragment] = new_errors

    def errors_like(self, fragment: int) -> PyTree:
        """The shapes of the `errors` of all slices of a fragment."""
        number = next(n for n in itertools.count(1) if self._config.fragment_index(n) == fragment)
        return errors_like(self._message_like(number).mean, self._slice_format(number))

    def read(
        self, sources: Sequence[messages.Source], like: PyTree
    ) -> tuple[list[tuple[HostArrays, Header]], str]:
        """See `messages.fetch`."""
        if not sources:
            return [], ""
        return self.transfer(
            partial(messages.fetch, self._shared, sources, like, heartbeat=self._context.heartbeat)
        )

    def read_onto_devices(self, folder: str, number: int, like: PyTree) -> tuple[PyTree, Header]:
        """See `messages.read`."""
        return messages.read(
            self._shared,
            folder,
            number,
            like,
            heartbeat=self._context.heartbeat,
            transfer=self.transfer,
        )

    def make_writer(
        self, folder: str, number: int, prepared: messages.PreparedMessage
    ) -> Callable[[], dict[str, str]]:
        """The function that writes a message, a slice or a snapshot."""
        return partial(
            messages.write,
            self._shared,
            folder,
            number,
            prepared,
            assert_lock_held=self._context.assert_lock_held,
            heartbeat=self._context.heartbeat,
        )


def _is_same(first: HostArrays, second: HostArrays) -> bool:
    return all(
        block.tobytes() == second[name].blocks[box].tobytes()
        for name, x in first.items()
        for box, block in x.blocks.items()
    )


def _zeros_like(arrays: HostArrays) -> HostArrays:
    zeros = {}
    for name, (like, blocks) in arrays.items():
        zeros[name] = HostArray(like, {box: np.zeros_like(block) for box, block in blocks.items()})
    return zeros
