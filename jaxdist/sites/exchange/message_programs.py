"""The jitted programs that make the message of a site, and that add up those of all sites."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import NamedSharding

from jaxdist import worker
from jaxdist.algorithms.base import UPDATE, OuterStep, State
from jaxdist.algorithms.features.ema import WithAverages
from jaxdist.algorithms.features.partitioned_algorithm import WithStatistics
from jaxdist.communication import reduction
from jaxdist.compress import Compressor, Feedback
from jaxdist.compress.base import decode_leaves
from jaxdist.execution import program
from jaxdist.execution.sharding import state_sharding
from jaxdist.execution.trainer import Trainer
from jaxdist.sites.exchange import slicing
from jaxdist.sites.exchange.encoding import encode_delta
from jaxdist.type_aliases import PyTree
from jaxdist.utils import keys

# The keys of values that travel with the model delta but are not differences themselves, such as batch
# statistics.
WITH_VALUES = WithStatistics, WithAverages


class Message(NamedTuple):
    """What a site contributes to an outer step.

    Attributes:
      mean: the mean model delta of the site's workers, compressed if the sites use a compressor. In slices,
        it is a list with an entry for each array.
      schedules: `OuterStep.schedules` of each worker, leaves `[workers]`.
    """

    mean: PyTree
    schedules: list[jax.Array]


class Layout(NamedTuple):
    """The shardings of the arrays of an outer step.

    Attributes:
      of_state: `of_state(state)` returns the shardings that the state keeps. It returns () if each worker has
        one device, because XLA then keeps them by itself.
      shared: `shared(tree)` shards a value that all workers share over the devices of a worker.
      in_worker: `in_worker(function)` runs a function of such values inside a worker, where compressors know
        its devices and work shard by shard.
    """

    of_state: Callable[[State], tuple[NamedSharding, ...]]
    shared: Callable[[PyTree], PyTree]
    in_worker: Callable[[Callable[..., PyTree]], Callable[..., PyTree]]


def layout_of(trainer: Trainer) -> Layout:
    """The shardings that a trainer's mesh and rule give."""
    spec, mesh = trainer.spec, trainer.mesh
    if not state_sharding.model_axes(mesh):
        return Layout(lambda state: (), lambda tree: tree, lambda function: function)
    rule = program.sharding_rule(spec, mesh)

    def of_state(state: State) -> tuple[NamedSharding, ...]:
        return state_sharding.shardings_of(
            state, lambda: program.state_shardings(spec, mesh, state, ()), mesh
        )

    def shared(tree: PyTree) -> PyTree:
        where = state_sharding.shardings(
            tree, mesh, annotated=(), rule=rule, local=False, layouts=program.layouts(spec, mesh)
        )
        return jax.lax.with_sharding_constraint(tree, where)

    def in_worker(function: Callable[..., PyTree]) -> Callable[..., PyTree]:
        over_workers = program.mapping(spec, mesh)
        return lambda *args: over_workers(function, (None,) * len(args), None)(*args)

    return Layout(of_state, shared, in_worker)


def _map_delta(function: Callable[..., PyTree], mean: PyTree, *like: PyTree) -> PyTree:
    """Applies a function to the model delta in a message. Statistics are not deltas, and stay exact."""
    if not isinstance(mean, WITH_VALUES):
        return function(mean, *like)
    inside = (x.algorithm for x in like)
    return mean._replace(algorithm=_map_delta(function, mean.algorithm, *inside))


def _delta(mean: PyTree) -> PyTree:
    """The model delta in a message."""
    return _delta(mean.algorithm) if isinstance(mean, WITH_VALUES) else mean


def _is_finite(mean: PyTree) -> jax.Array:
    """Whether a mean can be sent. A mutable array may be infinite, as a mask is."""
    if not isinstance(mean, WITH_VALUES):
        # An update whose square overflows would end the other sites too.
        return jnp.stack([jnp.isfinite(x * x).all() for x in jax.tree.leaves(mean)]).all()
    numbers = (~jnp.isnan(x).any() for x in jax.tree.leaves(mean.statistics))
    return jnp.stack([_is_finite(mean.algorithm), *numbers]).all()


class Coding:
    """Turns a mean into what a message carries, and back. Its methods are traced, `encode` first."""

    def __init__(
        self, trainer: Trainer, how: Compressor | Feedback | None, layout: Layout, slices: int
    ) -> None:
        self.how = slicing.in_slices(how, slices) if how is not None and slices else how
        self._trainer, self._given, self._layout, self._slices = trainer, how, layout, slices
        self._like: PyTree = None  # A payload does not carry the shapes of the model delta.

    def encode(self, mean: PyTree, error: PyTree, step: jax.Array) -> tuple[PyTree, PyTree]:
        """The `mean` of a message, and the next residual of error feedback."""
        how, spec, layout = self.how, self._trainer.spec, self._layout
        self._like = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), mean)
        if how is None:
            return self.cut(mean, self._slices) if self._slices else mean, None
        delta = _delta(mean)
        if isinstance(how, Feedback) and error is not None:
            delta = optax.tree.add_scale(delta, how.decay, error)
        # The key is the same after a restart, and differs between sites.
        key = jax.random.fold_in(keys.key(spec.seed), step)
        key = jax.random.fold_in(jax.random.fold_in(key, UPDATE), spec.first)
        payloads, error = layout.in_worker(partial(encode_delta, how))(key, delta)
        if not self._slices:
            return _map_delta(lambda _: layout.shared(payloads), mean), layout.shared(error)
        values = self.cut(jax.tree.leaves(mean)[len(payloads) :], self._slices)
        return [*slicing.by_rows(payloads, self._trainer.mesh), *values], layout.shared(error)

    def decode(self, sent: PyTree) -> PyTree:
        """The inverse of `encode`."""
        how, like, layout = self.how, self._like, self._layout
        if how is None:
            return self.uncut(sent, like) if self._slices else sent
        decode = partial(decode_leaves, how.compressor if isinstance(how, Feedback) else how)
        if self._slices:
            count = len(jax.tree.leaves(_delta(like)))
            payloads, values = (
                sent[:count],
                self.uncut(sent[count:], _map_delta(lambda _: None, like)),
            )
            sent = _map_delta(lambda _: payloads, values)
        return layout.shared(layout.in_worker(lambda x: _map_delta(decode, x, like))(sent))

    def cut(self, tree: PyTree, slices: int) -> list[jax.Array]:
        """The leaves of a pytree in slices."""
        each = self._layout.in_worker(lambda leaves: [slicing.cut(x, slices) for x in leaves])
        return slicing.by_rows(each(jax.tree.leaves(tree)), self._trainer.mesh)

    def uncut(self, leaves: list[jax.Array], like: PyTree) -> PyTree:
        """The inverse of `cut`."""
        shapes, structure = jax.tree.flatten(like)
        each = self._layout.in_worker(lambda leaves: [*map(slicing.uncut, leaves, shapes)])
        return self._layout.shared(structure.unflatten(each(leaves)))

    def slice_format(self) -> slicing.SliceFormat:
        """See `OuterPrograms`."""
        compressed = [] if self.how is None else jax.tree.leaves(_delta(self._like))
        rows = [slicing.row_like(x, self._slices) for x in compressed]
        return slicing.SliceFormat(self._given, rows, self._trainer.spec.seed)


def message_programs(
    trainer: Trainer, outer: OuterStep, coding: Coding, layout: Layout, weights: np.ndarray | None
) -> tuple[Callable[..., Any], Callable[..., PyTree]]:
    """Builds the programs `message` and `add` of `OuterPrograms`."""
    over_workers = program.mapping(trainer.spec, trainer.mesh)

    def of_worker(state: State) -> tuple[PyTree, list[jax.Array]]:
        sent = outer.displacement(state)
        if weights is not None:
            share = jnp.asarray(weights / weights.mean())[worker.index()]
            sent = jax.tree.map(lambda x: share.astype(x.dtype) * x, sent)
        return reduction.mean(sent), outer.schedules(state)

    @jax.jit
    def encoded(state: State, error: PyTree, step: Any = None) -> tuple[Message, jax.Array, PyTree]:
        mean, schedules = over_workers(of_worker, (program.STATE_AXES,), (None, 0))(state)
        mean = layout.shared(mean)
        sent, error = coding.encode(mean, error, state.step if step is None else step)
        return Message(sent, schedules), _is_finite(mean), error

    @partial(jax.jit, keep_unused=True)
    def no_error(state: State) -> PyTree:
        return layout.shared(optax.tree.zeros_like(jax.eval_shape(encoded, state, None)[2]))

    def message(
        state: State, error: PyTree = None, step: int | None = None
    ) -> tuple[Message, jax.Array, PyTree]:
        # A residual of None would make the second round compile the compressor again, and be late.
        is_first = error is None and isinstance(coding.how, Feedback)
        return encoded(
            state, no_error(state) if is_first else error, None if step is None else np.int32(step)
        )

    def weighted(mean: PyTree, weight: Any) -> PyTree:
        return jax.tree.map(lambda x: weight.astype(x.dtype) * x, coding.decode(mean))

    @partial(jax.jit, donate_argnums=0)
    def added(total: PyTree, mean: PyTree, weight: Any) -> PyTree:
        return layout.shared(jax.tree.map(jnp.add, total, weighted(mean, weight)))

    first = jax.jit(lambda mean, weight: layout.shared(weighted(mean, weight)))

    def add(total: PyTree, mean: PyTree, weight: float = 1.0, is_same_site: bool = False) -> PyTree:
        return first(mean, weight) if total is None else added(total, mean, weight)

    return message, add
