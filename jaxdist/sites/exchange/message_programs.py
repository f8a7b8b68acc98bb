"""The jitted programs that make the message of a site, and that add up those of all sites."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdist import worker
from jaxdist.algorithms.base import UPDATE, OuterStep, State
from jaxdist.algorithms.features.ema import WithAverages
from jaxdist.algorithms.features.partitioned_algorithm import WithStatistics
from jaxdist.communication import reduction
from jaxdist.compress import Compressor, Feedback
from jaxdist.compress.base import decode_leaves
from jaxdist.execution import program
from jaxdist.sites.exchange import slicing
from jaxdist.sites.exchange.encoding import encode_delta
from jaxdist.sites.exchange.site_workers import SiteWorkers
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


def _replace_delta(mean: PyTree, delta: PyTree) -> PyTree:
    """Replaces the model delta in a message. Statistics are not deltas, and stay exact."""
    if not isinstance(mean, WITH_VALUES):
        return delta
    return mean._replace(algorithm=_replace_delta(mean.algorithm, delta))


def _get_delta(mean: PyTree) -> PyTree:
    """The model delta in a message."""
    return _get_delta(mean.algorithm) if isinstance(mean, WITH_VALUES) else mean


def _is_finite(mean: PyTree) -> jax.Array:
    """Whether a mean can be sent. A mutable array may be infinite, as a mask is."""
    if not isinstance(mean, WITH_VALUES):
        # An update whose square overflows would end the other sites too.
        return jnp.stack([jnp.isfinite(x * x).all() for x in jax.tree.leaves(mean)]).all()
    have_no_nan = (~jnp.isnan(x).any() for x in jax.tree.leaves(mean.statistics))
    return jnp.stack([_is_finite(mean.algorithm), *have_no_nan]).all()


class Coding:
    """Turns a mean into what a message carries, and back. Its methods are traced, `encode` first."""

    def __init__(
        self, workers: SiteWorkers, compression: Compressor | Feedback | None, slices: int
    ) -> None:
        self._workers = workers
        self._slices = slices
        self._row_compression = compression
        self.compression = compression
        if compression is not None and slices:
            self.compression = slicing.compress_by_rows(compression, slices)
        self._like: PyTree = None  # A payload does not carry the shapes of the model delta.

    def encode(self, mean: PyTree, error: PyTree, step: jax.Array) -> tuple[PyTree, PyTree]:
        """The `mean` of a message, and the next residual of error feedback."""
        workers = self._workers
        self._like = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), mean)
        if self.compression is None:
            sent = self.cut(mean, self._slices) if self._slices else mean
            return sent, None

        delta = _get_delta(mean)
        if isinstance(self.compression, Feedback) and error is not None:
            delta = optax.tree.add_scale(delta, self.compression.decay, error)
        # The key is the same after a restart, and differs between sites.
        key = jax.random.fold_in(keys.key(workers.seed), step)
        key = jax.random.fold_in(key, UPDATE)
        key = jax.random.fold_in(key, workers.first)
        payloads, error = workers.call_in_worker(
            partial(encode_delta, self.compression), key, delta
        )

        if self._slices:
            statistics = self.cut(jax.tree.leaves(mean)[len(payloads) :], self._slices)
            sent = [*slicing.shard_rows(payloads, workers.mesh), *statistics]
        else:
            sent = _replace_delta(mean, workers.shard(payloads))
        return sent, workers.shard(error)

    def decode(self, sent: PyTree) -> PyTree:
        """The inverse of `encode`."""
        compression = self.compression
        like = self._like
        if compression is None:
            return self.uncut(sent, like) if self._slices else sent

        if self._slices:
            payload_count = len(jax.tree.leaves(_get_delta(like)))
            statistics = self.uncut(sent[payload_count:], _replace_delta(like, None))
            sent = _replace_delta(statistics, sent[:payload_count])
        compressor = compression.compressor if isinstance(compression, Feedback) else compression

        def decode_delta(sent: PyTree) -> PyTree:
            return _replace_delta(
                sent, decode_leaves(compressor, _get_delta(sent), _get_delta(like))
            )

        return self._workers.shard(self._workers.call_in_worker(decode_delta, sent))

    def cut(self, tree: PyTree, slices: int) -> list[jax.Array]:
        """The leaves of a pytree in slices."""

        def cut_leaves(leaves: list[jax.Array]) -> list[jax.Array]:
            return [slicing.cut(x, slices) for x in leaves]

        sliced = self._workers.call_in_worker(cut_leaves, jax.tree.leaves(tree))
        return slicing.shard_rows(sliced, self._workers.mesh)

    def uncut(self, sliced: list[jax.Array], like: PyTree) -> PyTree:
        """The inverse of `cut`."""
        shapes, structure = jax.tree.flatten(like)

        def uncut_leaves(sliced: list[jax.Array]) -> list[jax.Array]:
            return list(map(slicing.uncut, sliced, shapes, strict=True))

        leaves = self._workers.call_in_worker(uncut_leaves, sliced)
        return self._workers.shard(structure.unflatten(leaves))

    def describe_slices(self) -> slicing.SliceFormat:
        """What the owner of a slice has to know."""
        compressed = [] if self.compression is None else jax.tree.leaves(_get_delta(self._like))
        rows = [slicing.row_like(x, self._slices) for x in compressed]
        return slicing.SliceFormat(self._row_compression, rows, self._workers.seed)


def build_encoder(
    workers: SiteWorkers, outer: OuterStep, coding: Coding, weights: np.ndarray | None
) -> Callable[[State, PyTree, np.int32 | None], tuple[Message, jax.Array, PyTree]]:
    """The program behind `OuterPrograms.encode`."""

    def average_deltas(state: State) -> tuple[PyTree, list[jax.Array]]:
        delta = outer.displacement(state)
        if weights is not None:
            share = jnp.asarray(weights / weights.mean())[worker.index()]
            delta = jax.tree.map(lambda x: share.astype(x.dtype) * x, delta)
        return reduction.mean(delta), outer.schedules(state)

    @jax.jit
    def encoded(
        state: State, error: PyTree, step: jax.Array | None = None
    ) -> tuple[Message, jax.Array, PyTree]:
        mean, schedules = workers.map(average_deltas, (program.STATE_AXES,), (None, 0))(state)
        mean = workers.shard(mean)
        sent, error = coding.encode(mean, error, state.step if step is None else step)
        return Message(sent, schedules), _is_finite(mean), error

    @partial(jax.jit, keep_unused=True)
    def no_error(state: State) -> PyTree:
        _, _, error_shapes = jax.eval_shape(encoded, state, None)
        return workers.shard(optax.tree.zeros_like(error_shapes))

    def encode(
        state: State, error: PyTree, step: np.int32 | None
    ) -> tuple[Message, jax.Array, PyTree]:
        # A residual of None would make the second round compile the compressor again, and be late.
        if error is None and isinstance(coding.compression, Feedback):
            error = no_error(state)
        return encoded(state, error, step)

    return encode


def build_adder(workers: SiteWorkers, coding: Coding) -> Callable[[PyTree, PyTree, float], PyTree]:
    """The program that decodes a mean, weights it, and adds it to a total, which is donated or None."""

    @partial(jax.jit, donate_argnums=0)
    def added(total: PyTree, mean: PyTree, weight: jax.Array) -> PyTree:
        term = jax.tree.map(lambda x: weight.astype(x.dtype) * x, coding.decode(mean))
        if total is None:
            return workers.shard(term)
        return workers.shard(jax.tree.map(jnp.add, total, term))

    return added
