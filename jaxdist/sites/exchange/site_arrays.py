"""Answers the protocol's requests that need the devices: it encodes, sums and applies, shard by shard."""

import contextlib
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist.errors import NotFinite, Refused
from jaxdist.processes import coordinator, host_memory
from jaxdist.processes.context import RunContext
from jaxdist.processes.global_arrays import whole_array
from jaxdist.sites.exchange.mailbox import Mailbox
from jaxdist.sites.exchange.message_programs import Message
from jaxdist.sites.exchange.outer_programs import OuterPrograms
from jaxdist.sites.folder import host_arrays, messages
from jaxdist.sites.folder.message_metadata import message_folder, snapshot_folder
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.sites.protocol.records import CountedUpdate, MessageId, Metadata
from jaxdist.sites.protocol.requests import Summed
from jaxdist.sites.protocol.rules import Rules
from jaxdist.storage import manifest
from jaxdist.storage.run_files import CHECKPOINTS
from jaxdist.type_aliases import PyTree
from jaxdist.worker.shapes import size_bytes

# After a larger message, the allocator would keep the buffers of every thread that has carried a part of it.
RELEASE_BYTES = 2**20


class SiteArrays:
    """The arrays of a site during an exchange. All its processes call each method together.

    The methods are the requests of the same names in `jaxdist/sites/protocol/requests.py`.

    Args:
      programs: those of the whole model.
      fragments: those of each fragment, or the former if there are no fragments.
      reseed: gives the local optimizers of a state random keys that they never had.

    Attributes:
      state: the state of the run, which the methods donate and replace.
      step: its step.
      residuals: the residual of error feedback for each fragment, before any message in flight.
      on_encode: gets the number of each round, and the residual that is left if its message counts.
    """

    def __init__(
        self,
        rules: Rules,
        shared: Shared,
        programs: OuterPrograms,
        fragments: Sequence[OuterPrograms],
        context: RunContext,
        reseed: Callable[[Any], Any] = lambda state: state,
    ) -> None:
        self.reseed = reseed
        self.state: Any = None
        self.step = 0
        self.on_encode: Callable[[int, PyTree], None] = lambda number, residual: None
        self.residuals: dict[int, PyTree] = {}
        self.mailbox = Mailbox(
            rules, shared, context, self._like, lambda n: self._of(n).slice_format()
        )
        self._rules, self._programs, self._fragments, self._context = (
            rules,
            programs,
            fragments,
            context,
        )
        self._shapes: dict[int, Message] = {}
        self._next_residuals: dict[int, PyTree] = {}  # By round.
        self._summed: Any = None  # The round, and the arguments of `take`.
        self._loaded: PyTree = None
        self._snapshot: tuple[str, int] | None = None  # Where `_loaded` is stored, until a replay.

    def encode(self, number: int) -> int:
        """Computes the mean model delta of this site's workers, or raises `NotFinite`."""
        rules, fragment = self._rules, self._rules.fragment_of(number)
        step = rules.applied_at(number) if rules.delay else self.step
        message, is_finite, residual = self._of(number).message(
            self.state, self.residuals.get(fragment), step
        )
        if not bool(is_finite):
            raise NotFinite(
                f"step {self.step}: the parameters of a worker are not finite or nearly so; earlier "
                "checkpoints are kept, and the other sites continue; use a smaller learning rate"
            )
        if step > self.step and message.schedules:
            message = message._replace(schedules=_advanced(message.schedules, self.step, step))
        self._shapes[fragment], self._next_residuals[number] = abstract_like(message), residual
        self.mailbox.rounds[number].message = message
        self.on_encode(number, residual)
        is_needed = self._rules.repeats_steps and coordinator.is_first()
        return max(
            manifest.saved(self._context.folder / CHECKPOINTS) if is_needed else [], default=0
        )

    def sum(self, number: int, updates: Sequence[Any], step: int, is_replay: bool) -> Summed:
        """Adds up messages one at a time and in their order, so that all sites get the same bits."""
        programs, mail, self._summed = self._of(number), self.mailbox.rounds[number], None
        total, weight, stamps, previous = None, 0.0, [], -1
        if not updates:
            total, weight = programs.add(None, self.mailbox.take_slices(number), 1.0), 1.0
        for update in map(CountedUpdate._make, updates):
            try:
                mean, stamp = self.mailbox.take(number, update)
            except Refused as error:
                return Summed(stamps=stamps, fault=str(error))
            stamps.append(stamp)
            total = programs.add(total, mean, update.weight, is_same_site=update.site == previous)
            previous, mean, weight = update.site, None, weight + update.weight
            jax.block_until_ready(total)  # The next message needs the memory of this one.
        total, weight = programs.aggregate(total, weight, self._loaded if is_replay else self.state)
        if is_replay:
            self._loaded, self._snapshot = programs.follow(self._loaded, total, weight, step), None
        else:
            self._summed = number, total, weight, step
        summed = Summed((), stamps, "", mail.read_bytes, mail.published_bytes)
        if self._rules.delay:
            return summed
        sketch = (
            self._programs.sketch(self._loaded)
            if is_replay
            else programs.preview(self.state, total, weight, step)
        )
        return summed._replace(sketch=whole_array(sketch).tolist())

    def sketch(self) -> list[float]:
        """Sketches the outer state."""
        return whole_array(self._programs.sketch(self.state)).tolist()

    def release(self, number: int, counts: bool) -> None:
        """Frees the messages of a round."""
        self.mailbox.release(number, is_applied=bool(self._summed) and self._summed[0] == number)
        if (residual := self._next_residuals.pop(number, None)) is not None and counts:
            self.residuals[self._rules.fragment_of(number)] = residual

    def apply(self, step: int, schedules: Sequence[MessageId], with_statistics: bool) -> None:
        """Takes the outer step."""
        number = self._summed[0]
        self.state, self._summed = (
            self._of(number).take(self.state, *self._summed[1:], with_statistics),
            None,
        )
        if step > self.step:
            self.state, self.step = (
                self._programs.skip(self.state, self._schedules(step, schedules), step),
                step,
            )
        jax.block_until_ready(self.state)
        if size_bytes(self._like(number)) > RELEASE_BYTES:
            host_memory.release()

    def load(self, number: int, sites: Sequence[int]) -> Summed:
        """Loads the outer state from which a replay starts."""
        programs, self._summed, self._loaded, self._snapshot = self._programs, None, None, None
        if len(sites) > 1:
            like = abstract_like(programs.cut(self.state, len(sites)))
            parts, fault = self.mailbox.read(
                [(snapshot_folder(x), number, i) for i, x in enumerate(sites)], like
            )
            if fault:
                return Summed(stamps=[stamp for _, stamp in parts], fault=fault)
            arrays, parts = host_arrays.joined([x for x, _ in parts]), None
            agreed = programs.uncut(self.state, host_arrays.on_devices(arrays, like))
        elif sites:
            like = {"agreed": abstract_like(programs.agreed(self.state))}
            try:
                agreed = self.mailbox.read_onto_devices(snapshot_folder(sites[0]), number, like)[0][
                    "agreed"
                ]
            except Refused as error:
                return Summed(fault=str(error))
        else:
            agreed = programs.agreed(self.state)
        self._loaded, self._snapshot = (
            agreed,
            (snapshot_folder(sites[0]), number) if sites else None,
        )
        return Summed(whole_array(programs.sketch(agreed)).tolist())

    def adopt(self, step: int, schedules: Sequence[MessageId], is_snapshot_current: bool) -> None:
        """Takes over the loaded outer state. The inner optimizers keep their moments."""
        if not is_snapshot_current:
            self._snapshot = None
        self.state = self._programs.rejoin(
            self.state, self._loaded, self._schedules(step, schedules), step
        )
        self.state = self.reseed(self.state)
        self.step, self._loaded, self._snapshot = step, None, None

    def snapshot(
        self, number: int, version: str, parts: Sequence[int], has_schedules: bool
    ) -> Callable[[], Any]:
        """Copies the outer state to the host, and returns the function that writes it or some parts."""
        programs = self._programs
        stored = {"schedules": programs.schedules(self.state)} if has_schedules else {}
        stored |= {} if parts else {"agreed": programs.agreed(self.state)}
        sliced = host_arrays.of_tree(
            programs.cut(self.state, self._rules.snapshot_parts) if parts else ()
        )
        ready = messages.ready(
            stored, Metadata(version, number, parts=parts), host_arrays.split(sliced, parts)
        )
        return self.mailbox.writer(snapshot_folder(self._rules.site), number, ready)

    def residual_like(self, fragment: int) -> PyTree:
        """The shapes and shardings of a residual."""
        return abstract_like(self._fragments[fragment].message(self.state, None, 0)[2])

    def _of(self, number: int) -> OuterPrograms:
        return self._fragments[self._rules.fragment_of(number)]

    def _like(self, number: int) -> Message:
        """The shapes and shardings of a message. In the background they are known, because of `encode`."""
        if (fragment := self._rules.fragment_of(number)) not in self._shapes:
            self._shapes[fragment] = abstract_like(self._of(number).message(self.state, None, 0)[0])
        return self._shapes[fragment]

    def _schedules(self, step: int, sources: Sequence[MessageId]) -> list[jax.Array]:
        """The states of the schedules at a step: those of another site, if a file has them."""
        mine = self._programs.schedules(self.state)
        if step <= self.step or not mine:
            return mine
        files: list[Any] = [(*self._snapshot, {"schedules": mine})] if self._snapshot else []
        files += [(message_folder(site), number, Message((), mine)) for site, number in sources]
        for file in files:
            with contextlib.suppress(Refused):
                return jax.tree.leaves(self.mailbox.read_onto_devices(*file)[0])
        self._context.log(
            f"no other site tells its schedules, so this one advances its counts to step {step}"
        )
        return _advanced(mine, self.step, step)


@jax.jit
def _advanced(numbers: list[jax.Array], step: Any, later: Any) -> list[jax.Array]:
    """Continues the counts of schedules at their pace so far, which is slower under `optax.MultiSteps`."""

    def advanced(x: jax.Array) -> jax.Array:
        pace = jnp.where(step > 0, x.astype(jnp.float32) / jnp.maximum(step, 1), 1)
        return x + jnp.round(pace * (later - step)).astype(x.dtype)

    return [advanced(x) if jnp.issubdtype(x.dtype, jnp.integer) else x for x in numbers]


def abstract_like(tree: PyTree) -> Any:
    """Returns the shapes, dtypes and shardings of arrays, so that the arrays themselves can be donated."""
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding), tree)
