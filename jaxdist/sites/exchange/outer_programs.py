"""The jitted programs of an outer step whose mean comes from several sites; see `OuterStep`."""

from collections.abc import Callable

import jax
import numpy as np
import optax
from jax.sharding import NamedSharding

from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.ema import Averaged
from jaxdist.algorithms.features.partitioned_algorithm import WithStatistics
from jaxdist.compress import Compressor, Feedback
from jaxdist.execution import frozen, program
from jaxdist.execution.program import STATE_AXES
from jaxdist.sites.exchange import slicing
from jaxdist.sites.exchange.message_programs import (
    WITH_VALUES,
    Coding,
    Message,
    build_adder,
    build_encoder,
)
from jaxdist.sites.exchange.robust_votes import RobustAggregator
from jaxdist.sites.exchange.site_workers import SiteWorkers
from jaxdist.sites.exchange.sketches import sketch_tree
from jaxdist.type_aliases import PyTree


class OuterPrograms:
    """The parts of an outer step; each compiles at its first call.

    A round calls `encode`, `add` for each message, `aggregate` and `take`. Messages can be decoded only after
    `encode` or `trace_message` has seen their shapes. `agreed` is the outer state: what all workers have in
    common after an outer step.

    Args:
      compressor: compresses the mean model delta of each site.
      weights: the weights of this site's workers in that mean; None means equal ones.
      fragment: the fragment of a streaming algorithm; None means the whole model.
      slices: the number of slices of a message; 0 leaves it whole.

    Raises:
      Refused: the algorithm has no outer step.
    """

    def __init__(
        self,
        workers: SiteWorkers,
        compressor: Compressor | Feedback | None = None,
        *,
        weights: np.ndarray | None = None,
        fragment: int | None = None,
        slices: int = 0,
    ) -> None:
        outer = workers.outer_step
        if fragment is not None:
            outer = outer.fragments[fragment]
        self._workers = workers
        self._outer = outer
        self._coding = Coding(workers, compressor, slices)
        self._aggregator = (
            None if outer.reducer is None else RobustAggregator(outer.reducer, workers)
        )
        self._get_agreed = workers.map(outer.agreed, (STATE_AXES,), None)

        self._encode = build_encoder(workers, outer, self._coding, weights)
        self._add = build_adder(workers, self._coding)
        self._take = _jit_state_update(workers, self._take_in_worker, (None, None, None, None))
        self._skip = _jit_state_update(workers, self._skip_in_worker, (0, None))
        self._rejoin = _jit_state_update(workers, self._rejoin_in_worker, (None, 0, None))
        self._read_schedules = jax.jit(workers.map(outer.schedules, (STATE_AXES,), 0))
        self._read_agreed = jax.jit(self._shard_agreed)
        self._replay = jax.jit(self._step_agreed)
        self._sketch = jax.jit(self._sketch_agreed)
        self._preview = jax.jit(self._sketch_next_agreed)
        self._cut = jax.jit(self._cut_agreed, static_argnums=1)
        self._uncut = jax.jit(self._uncut_agreed)

    def encode(
        self, state: State, error: PyTree = None, step: int | None = None
    ) -> tuple[Message, jax.Array, PyTree]:
        """The message of this site, whether it is finite, and the next residual of error feedback.

        Args:
          error: the previous residual; None at first, and always without error feedback.
          step: seeds a random compressor in place of `state.step`.
        """
        return self._encode(state, error, None if step is None else np.int32(step))

    def trace_message(self, state: State) -> Message:
        """The shapes of a message, from a state or its shapes. It raises the errors that `encode` would."""
        message, _, _ = jax.eval_shape(self.encode, state)
        return message

    def add(
        self, total: PyTree, mean: PyTree, weight: float = 1.0, is_same_site: bool = False
    ) -> PyTree:
        """Adds the weighted `mean` of a message to `total`, which is donated, and None at first.

        With a robust aggregator, `total` instead collects one vote for each site, and consecutive messages
        of the same site are merged into one vote.
        """
        if self._aggregator is None:
            return self._add(total, mean, weight)
        decoded = self._add(None, mean, 1.0)
        return self._aggregator.add(total, decoded, float(weight), is_same_site=is_same_site)

    def aggregate(self, total: PyTree, weight: float, before: PyTree) -> tuple[PyTree, float]:
        """The total and the weight for `take` and `replay`, after a robust aggregator if there is one.

        Args:
          before: the state before the outer step, or its `agreed`.
        """
        if self._aggregator is None:
            return total, weight
        if self._aggregator.needs_center and isinstance(before, State):
            before = self.read_agreed(before)
        center = self._aggregator.store_center(total, before)
        del before  # The blocks of the votes need the memory of this copy.
        return self._aggregator.aggregate(total, center), 1.0

    def take(
        self,
        state: State,
        total: PyTree,
        weight: float,
        step: int | None = None,
        with_statistics: bool = True,
    ) -> State:
        """The state after the outer step along `total / weight`; donates `state`.

        Args:
          step: the step of the training, if it differs from `state.step`.
          with_statistics: with False, the site keeps its own batch statistics.
        """
        training_step = None if step is None else np.int32(step)
        return self._take(state, total, float(weight), training_step, with_statistics)

    def replay(self, agreed: PyTree, total: PyTree, weight: float, step: int = 0) -> PyTree:
        """Applies an outer step that this site has missed to `agreed`."""
        return self._replay(agreed, total, float(weight), np.int32(step))

    def rejoin(self, state: State, agreed: PyTree, schedules: list[jax.Array], step: int) -> State:
        """The state of a site that comes back at a step; donates `state`."""
        return self._rejoin(state, agreed, schedules, np.int32(step))

    def skip(self, state: State, schedules: list[jax.Array], step: int) -> State:
        """The same state at a later step; donates `state`."""
        return self._skip(state, schedules, np.int32(step))

    def read_agreed(self, state: State) -> PyTree:
        """A copy of the outer state."""
        return self._read_agreed(state)

    def read_schedules(self, state: State) -> list[jax.Array]:
        """The states of the schedules, as in a `Message`."""
        return self._read_schedules(state)

    def sketch(self, state_or_agreed: PyTree) -> jax.Array:
        """Sketches the outer parameters and the state of the outer optimizer."""
        return self._sketch(state_or_agreed)

    def preview(self, state: State, total: PyTree, weight: float, step: int) -> jax.Array:
        """The sketch of the state that `take` would return. It changes nothing."""
        return self._preview(state, total, float(weight), np.int32(step))

    def cut(self, state: State, parts: int) -> list[jax.Array]:
        """The leaves of the outer state in slices."""
        return self._cut(state, parts)

    def uncut(self, state: State, leaves: list[jax.Array]) -> PyTree:
        """The inverse of `cut`; `state` gives only the shapes."""
        return self._uncut(state, leaves)

    def describe_slices(self) -> slicing.SliceFormat:
        """What the owner of a slice has to know."""
        return self._coding.describe_slices()

    # The following methods are traced for one worker.

    def _step_in_worker(
        self, agreed: PyTree, total: PyTree, weight: jax.Array, step: jax.Array
    ) -> PyTree:
        mean = jax.tree.map(lambda x: x / weight.astype(x.dtype), total)
        return self._outer.step(mean, self._outer.advance(agreed, step))

    def _take_in_worker(
        self,
        state: State,
        total: PyTree,
        weight: jax.Array,
        step: jax.Array | None,
        with_statistics: jax.Array,
    ) -> State:
        old = self._outer.agreed(state)
        new = self._step_in_worker(old, total, weight, state.step if step is None else step)
        if isinstance(new, WithStatistics):
            statistics = optax.tree.where(with_statistics, new.statistics, old.statistics)
            new = new._replace(statistics=statistics)
        return self._outer.restart(new, state)

    def _skip_in_worker(self, state: State, schedules: list[jax.Array], step: jax.Array) -> State:
        return self._outer.with_schedules(schedules, state)._replace(step=step)

    def _rejoin_in_worker(
        self, state: State, agreed: PyTree, schedules: list[jax.Array], step: jax.Array
    ) -> State:
        state = self._outer.with_schedules(schedules, state)
        return self._outer.restart(agreed, state._replace(step=step))

    # The following methods are traced for the whole site.

    def _shard_agreed(self, state: State) -> PyTree:
        return self._workers.shard(self._get_agreed(state))

    def _step_agreed(
        self, agreed: PyTree, total: PyTree, weight: jax.Array, step: jax.Array
    ) -> PyTree:
        take_step = self._workers.map(self._step_in_worker, (None, None, None, None), None)
        return self._workers.shard(take_step(agreed, total, weight, step))

    def _sketch_agreed(self, tree: PyTree) -> jax.Array:
        return _sketch(self._get_agreed(tree) if isinstance(tree, State) else tree)

    def _sketch_next_agreed(
        self, state: State, total: PyTree, weight: jax.Array, step: jax.Array
    ) -> jax.Array:
        return _sketch(self._replay(self._get_agreed(state), total, weight, step))

    def _cut_agreed(self, state: State, parts: int) -> list[jax.Array]:
        return self._coding.cut(self._shard_agreed(state), parts)

    def _uncut_agreed(self, state: State, leaves: list[jax.Array]) -> PyTree:
        return self._coding.uncut(leaves, jax.eval_shape(self._get_agreed, state))


def _jit_state_update(
    workers: SiteWorkers, update: Callable[..., State], in_axes: tuple[int | None, ...]
) -> Callable[..., State]:
    """Jits `update(state, *args)` of one worker for all. The state is donated, and keeps its shardings."""

    def update_all(
        shardings: tuple[NamedSharding, ...], state: State, *args: PyTree
    ) -> tuple[State, None]:
        state = workers.map(update, (STATE_AXES, *in_axes), STATE_AXES)(state, *args)
        return program.constrain_shardings(state, shardings), None

    jitted = frozen.jit_without_donating_frozen(
        update_all, lambda state, *_: workers.find_shardings(state)
    )
    return lambda state, *args: jitted(state, *args)[0]


def _sketch(agreed: PyTree) -> jax.Array:
    """Statistics and averages are left out. They forget a difference, and their size could hide one."""
    is_wrapped = isinstance(agreed, (Averaged, *WITH_VALUES))
    return _sketch(agreed.algorithm) if is_wrapped else sketch_tree(agreed)
