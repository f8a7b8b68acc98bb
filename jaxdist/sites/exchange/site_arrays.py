"""Answers the protocol's requests that need the devices: it encodes, sums and applies, shard by shard."""

import contextlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jaxdist.algorithms.base import State
from jaxdist.errors import NotFinite, Refused
from jaxdist.processes import coordinator
from jaxdist.processes.context import RunContext
from jaxdist.processes.global_arrays import whole_array
from jaxdist.sites.exchange.mailbox import Mailbox
from jaxdist.sites.exchange.message_programs import Message
from jaxdist.sites.exchange.outer_programs import OuterPrograms
from jaxdist.sites.exchange.slicing import SliceFormat
from jaxdist.sites.folder import host_arrays, messages
from jaxdist.sites.folder.message_headers import message_folder, snapshot_folder
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.sites.protocol.config import ProtocolConfig
from jaxdist.sites.protocol.records import CountedUpdate, Header, MessageId
from jaxdist.sites.protocol.requests import Summed
from jaxdist.storage import manifest, transfers
from jaxdist.storage.run_files import CHECKPOINTS
from jaxdist.type_aliases import PyTree
from jaxdist.utils import host_memory
from jaxdist.worker.shapes import size_bytes

# After a larger message, the allocator would keep the buffers of every thread that has carried a part of it.
RELEASE_BYTES = 2**20


class _RoundSum(NamedTuple):
    """The sum of the messages of a round, until it is applied."""

    number: int
    total: PyTree
    weight: float
    step: int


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
      residuals: the residual of error feedback for each fragment, before any pending exchange.
      on_encode: gets the number of each round, and the residual that is left if its message counts.
    """

    def __init__(
        self,
        config: ProtocolConfig,
        shared: Shared,
        programs: OuterPrograms,
        fragments: Sequence[OuterPrograms],
        context: RunContext,
        reseed: Callable[[State], State] = lambda state: state,
    ) -> None:
        self.reseed = reseed
        self.state: State  # `SiteExchange` sets it before each request.
        self.step = 0
        self.on_encode: Callable[[int, PyTree], None] = lambda number, residual: None
        self.residuals: dict[int, PyTree] = {}
        self.mailbox = Mailbox(config, shared, context, self.message_like, self._describe_slices)

        self._config = config
        self._programs = programs
        self._fragments = fragments
        self._context = context
        self._shapes: dict[int, Message] = {}
        self._next_residuals: dict[int, PyTree] = {}  # By round.
        self._summed: _RoundSum | None = None
        self._loaded: PyTree = None
        self._snapshot: tuple[str, int] | None = None  # Where `_loaded` is stored, until a replay.

    def encode(self, number: int) -> int:
        """Computes the mean model delta of this site's workers, or raises `NotFinite`."""
        config = self._config
        fragment = config.fragment_index(number)
        step = config.applied_at(number) if config.delay else self.step
        programs = self._get_programs(number)
        message, is_finite, residual = programs.encode(
            self.state, self.residuals.get(fragment), step
        )
        if not bool(is_finite):
            raise NotFinite(
                f"step {self.step}: the parameters of a worker are not finite or nearly so; any "
                "checkpoints are kept, and the other sites continue; use a smaller learning rate"
            )
        if step > self.step and message.schedules:
            message = message._replace(schedules=_advanced(message.schedules, self.step, step))

        self._shapes[fragment] = abstract_like(message)
        self._next_residuals[number] = residual
        self.mailbox.rounds[number].message = message
        self.on_encode(number, residual)

        if not (config.repeats_steps and coordinator.is_first()):
            return 0
        return max(manifest.list_saved_steps(self._context.folder / CHECKPOINTS), default=0)

    def sum(self, number: int, updates: Sequence[Any], step: int, is_replay: bool) -> Summed:
        """Adds up messages one at a time and in their order, so that all sites get the same bits."""
        self._summed = None  # This frees the sum of a proposal that has lost.
        programs = self._get_programs(number)
        total = None
        weight = 0.0
        if not updates:  # The slices are the mean already.
            total = programs.add(None, self.mailbox.take_slices(number), 1.0)
            weight = 1.0

        headers = []
        previous_site = None
        for update in map(CountedUpdate._make, updates):
            try:
                mean, header = self.mailbox.take(number, update)
            except Refused as error:
                return Summed(headers=headers, fault=str(error))
            headers.append(header)
            total = programs.add(
                total, mean, update.weight, is_same_site=update.site == previous_site
            )
            weight += update.weight
            previous_site = update.site
            # The next message needs the memory of this one.
            del mean
            jax.block_until_ready(total)

        if is_replay:
            total, weight = programs.aggregate(total, weight, self._loaded)
            self._loaded = programs.replay(self._loaded, total, weight, step)
            self._snapshot = None
        else:
            total, weight = programs.aggregate(total, weight, self.state)
            self._summed = _RoundSum(number, total, weight, step)

        mail = self.mailbox.rounds[number]
        summed = Summed(
            headers=headers, read_bytes=mail.read_bytes, published_bytes=mail.published_bytes
        )
        if self._config.delay:
            return summed
        if is_replay:
            sketch = self._programs.sketch(self._loaded)
        else:
            sketch = programs.preview(self.state, total, weight, step)
        return summed._replace(sketch=whole_array(sketch).tolist())

    def sketch(self) -> list[float]:
        """Sketches the outer state."""
        return whole_array(self._programs.sketch(self.state)).tolist()

    def release(self, number: int, counts: bool) -> None:
        """Frees the messages of a round."""
        is_applied = self._summed is not None and self._summed.number == number
        self.mailbox.release(number, is_applied=is_applied)
        residual = self._next_residuals.pop(number, None)
        if residual is not None and counts:
            self.residuals[self._config.fragment_index(number)] = residual

    def apply(self, step: int, schedules: Sequence[MessageId], with_statistics: bool) -> None:
        """Takes the outer step."""
        assert self._summed is not None, "a round is summed before it is applied"
        number, total, weight, round_step = self._summed
        self._summed = None
        self.state = self._get_programs(number).take(
            self.state, total, weight, round_step, with_statistics
        )
        del total  # Its memory is released below.

        if step > self.step:
            self.state = self._programs.skip(
                self.state, self._find_schedules(step, schedules), step
            )
            self.step = step
        jax.block_until_ready(self.state)
        if size_bytes(self.message_like(number)) > RELEASE_BYTES:
            host_memory.release()

    def load(self, number: int, sites: Sequence[int]) -> Summed:
        """Loads the outer state from which a replay starts."""
        self._summed = None
        self._loaded = None
        self._snapshot = None
        if not sites:
            self._loaded = self._programs.read_agreed(self.state)
        else:
            is_whole = len(sites) == 1
            outcome = (
                self._load_whole(number, sites[0]) if is_whole else self._load_parts(number, sites)
            )
            if outcome.fault:
                return outcome
            self._snapshot = (snapshot_folder(sites[0]), number)
        return Summed(sketch=whole_array(self._programs.sketch(self._loaded)).tolist())

    def _load_whole(self, number: int, site: int) -> Summed:
        like = {"agreed": abstract_like(self._programs.read_agreed(self.state))}
        try:
            tree, _ = self.mailbox.read_onto_devices(snapshot_folder(site), number, like)
        except Refused as error:
            return Summed(fault=str(error))
        self._loaded = tree["agreed"]
        return Summed()

    def _load_parts(self, number: int, sites: Sequence[int]) -> Summed:
        like = abstract_like(self._programs.cut(self.state, len(sites)))
        sources = [(snapshot_folder(site), number, part) for part, site in enumerate(sites)]
        parts, fault = self.mailbox.read(sources, like)
        if fault:
            return Summed(headers=[header for _, header in parts], fault=fault)

        arrays = host_arrays.join([part for part, _ in parts])
        del parts  # The host would hold the snapshot twice.
        self._loaded = self._programs.uncut(self.state, host_arrays.put_on_devices(arrays, like))
        return Summed()

    def adopt(self, step: int, schedules: Sequence[MessageId], is_snapshot_current: bool) -> None:
        """Takes over the loaded outer state. The inner optimizers keep their moments."""
        if not is_snapshot_current:
            self._snapshot = None
        self.state = self._programs.rejoin(
            self.state, self._loaded, self._find_schedules(step, schedules), step
        )
        self.state = self.reseed(self.state)
        self.step = step
        self._loaded = None
        self._snapshot = None

    def prepare_snapshot(
        self, number: int, version: str, parts: Sequence[int], has_schedules: bool
    ) -> Callable[[], object]:
        """Copies the outer state to the host, and returns the function that writes it or some parts."""
        programs = self._programs
        whole = {}
        slices = {}
        if has_schedules:
            whole["schedules"] = programs.read_schedules(self.state)
        if parts:
            sliced = programs.cut(self.state, self._config.snapshot_parts)
            slices = host_arrays.split(host_arrays.from_tree(sliced), parts)
        else:
            whole["agreed"] = programs.read_agreed(self.state)

        prepared = messages.prepare(whole, Header(version, number, parts=parts), slices)
        return self.mailbox.make_writer(snapshot_folder(self._config.site), number, prepared)

    def residual_like(self, fragment: int) -> PyTree:
        """The shapes and shardings of a residual."""
        _, _, residual = self._fragments[fragment].encode(self.state, step=0)
        return abstract_like(residual)

    def _describe_slices(self, number: int) -> SliceFormat:
        return self._get_programs(number).describe_slices()

    def _get_programs(self, number: int) -> OuterPrograms:
        return self._fragments[self._config.fragment_index(number)]

    def message_like(self, number: int) -> Message:
        """The shapes and shardings of a message. The first call for a fragment uses the devices."""
        fragment = self._config.fragment_index(number)
        if fragment not in self._shapes:
            message, _, _ = self._get_programs(number).encode(self.state, step=0)
            self._shapes[fragment] = abstract_like(message)
        return self._shapes[fragment]

    def _find_schedules(self, step: int, sources: Sequence[MessageId]) -> list[jax.Array]:
        """The states of the schedules at a step: those of another site, if a file has them."""
        own_schedules = self._programs.read_schedules(self.state)
        if step <= self.step or not own_schedules:
            return own_schedules

        files: list[tuple[str, int, PyTree]] = []
        if self._snapshot:
            files.append((*self._snapshot, {"schedules": own_schedules}))
        for site, number in sources:
            files.append((message_folder(site), number, Message((), own_schedules)))
        for folder, number, like in files:
            # An outer step that has begun has to end, also if the site is asked to stop.
            with contextlib.suppress(Refused, transfers.Abandoned):
                tree, _ = self.mailbox.read_onto_devices(folder, number, like)
                return jax.tree.leaves(tree)

        self._context.log(
            f"no other site tells its schedules, so this one advances its counts to step {step}"
        )
        return _advanced(own_schedules, self.step, step)


@jax.jit
def _advanced(numbers: list[jax.Array], step: jax.Array, later: jax.Array) -> list[jax.Array]:
    """Continues the counts of schedules at their pace so far, which is slower under `optax.MultiSteps`."""

    def advance(x: jax.Array) -> jax.Array:
        pace = jnp.where(step > 0, x.astype(jnp.float32) / jnp.maximum(step, 1), 1)
        return x + jnp.round(pace * (later - step)).astype(x.dtype)

    return [advance(x) if jnp.issubdtype(x.dtype, jnp.integer) else x for x in numbers]


def abstract_like(tree: PyTree) -> PyTree:
    """Returns the shapes, dtypes and shardings of arrays, so that the arrays themselves can be donated."""
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding), tree)
