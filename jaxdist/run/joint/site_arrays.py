"""Answers the protocol's requests about arrays: it encodes, sums and applies them, shard by shard."""

import concurrent.futures
import contextlib
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax

from jaxdist.checkpoint.host_copies import SMALL_BYTES
from jaxdist.errors import NotFinite, Refused
from jaxdist.joint import messages
from jaxdist.joint.message_metadata import message_folder, snapshot_folder
from jaxdist.joint.protocol.records import CountedUpdate, MessageId, Metadata, names_match
from jaxdist.joint.protocol.requests import Summed
from jaxdist.joint.protocol.rules import Rules
from jaxdist.joint.shared_folder import Shared
from jaxdist.plan.job import bytes_of
from jaxdist.processes import coordinator, host_memory
from jaxdist.processes.global_arrays import whole_array
from jaxdist.run.context import RunContext
from jaxdist.run.joint.outer_programs import Message, OuterPrograms
from jaxdist.run.saved_state import CHECKPOINTS
from jaxdist.storage import manifest
from jaxdist.type_aliases import PyTree


class SiteArrays:
    """The arrays of a site during an exchange. All its processes call each method together.

    The methods are the requests of the same names in `jaxdist/joint/protocol/requests.py`.

    Attributes:
      state: the state of the run, which the methods donate and replace.
      step: its step.
    """

    def __init__(
        self,
        rules: Rules,
        shared: Shared,
        programs: OuterPrograms,
        context: RunContext,
    ) -> None:
        self.state: Any = None
        self.step = 0
        self._rules, self._shared, self._programs, self._context = rules, shared, programs, context
        self._message: Any = None
        self._shapes: Message | None = None
        self._means: dict[MessageId, tuple[PyTree, Metadata]] = {}  # The messages in memory.
        # The residual of error feedback before this round's message, and after it.
        self._residual = self._next_residual = None
        self._is_sent = False
        self._total: tuple[PyTree, float] = None, 0.0
        self._loaded: PyTree = None
        self._snapshot: tuple[str, int] | None = None  # Where `_loaded` is stored, until a replay.

    def encode(self) -> int:
        """Computes the mean model delta of this site's workers, or raises `NotFinite`."""
        self._message, is_finite, self._next_residual = self._programs.message(
            self.state, self._residual
        )
        if not bool(is_finite):
            raise NotFinite(
                f"step {self.step}: the parameters of a worker are not finite or nearly so; earlier "
                "checkpoints are kept, and the other sites continue; use a smaller learning rate"
            )
        self._shapes, self._is_sent, self._residual = abstract_like(self._message), False, None
        is_needed = self._rules.is_lockstep and coordinator.is_first()
        return max(
            manifest.saved(self._context.folder / CHECKPOINTS) if is_needed else [], default=0
        )

    def send(self, number: int, stamp: Sequence[Any], other: int | None) -> Metadata:
        """Writes the message. A link carries both directions at once, so another is read meanwhile."""
        site, size = self._rules.site, bytes_of(self._message)
        ready = messages.ready(
            self._message, Metadata(*stamp)._replace(size_bytes=size, time=time.time())
        )
        with concurrent.futures.ThreadPoolExecutor(1, "message") as pool:
            writing = pool.submit(self._writer(message_folder(site), number, ready))
            if other is not None:
                with contextlib.suppress(Refused):  # It is read again if it counts.
                    self._means[other, number] = self._read_mean(other, number)
            writing.result()
        self._means[site, number], self._is_sent = (self._message.mean, ready.stamp), True
        return ready.stamp

    def read_back(self, number: int) -> str:
        """Verifies the stored message of this site."""
        try:
            message, stamp = self._read(message_folder(self._rules.site), number, self._like())
        except Refused as error:
            return str(error)
        if not self._is_sent:
            self._means[self._rules.site, number], self._message = (message.mean, stamp), None
        return ""

    def sum(self, updates: Sequence[Any], step: int, is_replay: bool) -> Summed:
        """Adds up messages one at a time and in their order, so that all sites get the same bits."""
        programs, self._total = self._programs, (None, 0.0)
        total, weight, stamps, read_bytes, previous = None, 0.0, [], 0, -1
        for update in map(CountedUpdate._make, updates):
            place, is_mine = (update.site, update.number), update.site == self._rules.site
            mean, stamp = (self._means.get if is_mine else self._means.pop)(place, (None, None))
            is_local = is_mine and self._is_sent and stamp is not None
            if stamp is None or not names_match(stamp.token, update.token):
                try:
                    mean, stamp = self._read_mean(*place)
                except Refused as error:
                    return Summed(stamps=stamps, fault=str(error))
            stamps.append(stamp)
            read_bytes += 0 if is_local else bytes_of(mean)
            total = programs.add(total, mean, update.weight, is_same_site=update.site == previous)
            previous, mean, weight = update.site, None, weight + update.weight
            jax.block_until_ready(total)  # The next message needs the memory of this one.
        total, weight = programs.aggregate(total, weight, self._loaded if is_replay else self.state)
        if is_replay:
            self._loaded, self._snapshot = programs.follow(self._loaded, total, weight, step), None
            sketch = programs.sketch(self._loaded)
        else:
            self._total, sketch = (total, weight), programs.preview(self.state, total, weight, step)
        return Summed(whole_array(sketch).tolist(), stamps, "", read_bytes)

    def release(self, counts: bool) -> None:
        """Frees the messages."""
        self._residual = self._next_residual if counts and self._is_sent else None
        self._message, self._next_residual, self._means = None, None, {}

    def apply(self, step: int, schedules: Sequence[MessageId]) -> None:
        """Takes the outer step."""
        programs = self._programs
        self.state, self._total = programs.take(self.state, *self._total, step), (None, 0.0)
        if step > self.step:
            numbers = self._read_schedules(schedules) or programs.schedules(self.state)
            self.state, self.step = programs.skip(self.state, numbers, step), step
        jax.block_until_ready(self.state)
        if bytes_of(self._like()) > SMALL_BYTES:
            host_memory.release()

    def load(self, number: int, site: int | None) -> Summed:
        """Loads the outer state from which a replay starts."""
        self._total, self._loaded, self._snapshot = (None, 0.0), None, None
        self._like()
        agreed = self._programs.agreed(self.state)
        if site is not None:
            agreed = {"agreed": abstract_like(agreed)}
            try:
                agreed = self._read(snapshot_folder(site), number, agreed)[0]["agreed"]
            except Refused as error:
                return Summed(fault=str(error))
            self._snapshot = snapshot_folder(site), number
        self._loaded = agreed
        return Summed(whole_array(self._programs.sketch(agreed)).tolist())

    def adopt(self, step: int, schedules: Sequence[MessageId]) -> bool:
        """Takes over the loaded outer state. The inner optimizers keep their moments."""
        numbers = self._read_schedules(schedules) if step > self.step else []
        # Other sites than those in lockstep adopt the schedules when they next skip ahead.
        is_possible = numbers is not None or not self._rules.is_lockstep
        if is_possible:
            numbers = numbers or self._programs.schedules(self.state)
            self.state, self.step = (
                self._programs.rejoin(self.state, self._loaded, numbers, step),
                step,
            )
        self._loaded = self._snapshot = None
        return is_possible

    def snapshot(self, number: int, version: str, has_schedules: bool) -> Callable[[], None]:
        """Copies the outer state to the host, and returns the function that writes it."""
        stored = {"agreed": self._programs.agreed(self.state)}
        if has_schedules:
            stored["schedules"] = self._programs.schedules(self.state)
        ready = messages.ready(stored, Metadata(version, number))
        return self._writer(snapshot_folder(self._rules.site), number, ready)

    def _like(self) -> Message:
        """The shapes and shardings of a message."""
        self._shapes = shapes = self._shapes or abstract_like(self._programs.message(self.state)[0])
        return shapes

    def _read_schedules(self, sources: Sequence[MessageId]) -> list[jax.Array] | None:
        """The states of the other sites' schedules; None if no file has them."""
        if not (like := self._like().schedules):
            return []
        files: list[Any] = [(*self._snapshot, {"schedules": like})] if self._snapshot else []
        files += [(message_folder(site), number, Message((), like)) for site, number in sources]
        for file in files:
            with contextlib.suppress(Refused):
                return jax.tree.leaves(self._read(*file)[0])
        return None

    def _read_mean(self, site: int, number: int) -> tuple[PyTree, Metadata]:
        message, stamp = self._read(
            message_folder(site), number, self._like()._replace(schedules=[])
        )
        return message.mean, stamp

    def _read(self, folder: str, number: int, like: PyTree) -> tuple[PyTree, Metadata]:
        return messages.read(self._shared, folder, number, like, heartbeat=self._context.heartbeat)

    def _writer(self, folder: str, number: int, ready: messages.Ready) -> Callable[[], None]:
        watch = {
            "assert_lock_held": self._context.assert_lock_held,
            "heartbeat": self._context.heartbeat,
        }
        return partial(messages.write, self._shared, folder, number, ready, **watch)


def abstract_like(tree: PyTree) -> Any:
    """Returns the shapes, dtypes and shardings of arrays, so that the arrays themselves can be donated."""
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding), tree)
