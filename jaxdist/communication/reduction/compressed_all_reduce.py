"""The mean of compressed payloads, by the route that their compressor declares.

`sum`: payloads that can be added, such as those drawn with one key, are summed by an all-reduce. `gather`:
every worker gathers all payloads and sums them. `exchange`: every worker receives one part of all arrays
(all-to-all), averages it in at least float32, compresses the mean again, and sends it to all (all-gather).
Integers are never summed by a collective, where they could overflow.
"""

from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxdist import worker
from jaxdist.communication.reduction.base import mean, mean_bytes, wide_shape
from jaxdist.communication.reduction.summable import check_summable
from jaxdist.compress.base import (
    Compressor,
    decode_array,
    decode_stacks,
    encode_leaves,
    encode_stacks,
    plan_compression,
    size_bytes,
    warn_unless_sharded,
)
from jaxdist.simulation import faults
from jaxdist.type_aliases import PyTree
from jaxdist.utils import keys
from jaxdist.utils.per_array import Stacks
from jaxdist.worker import buckets, layout
from jaxdist.worker.flat import to_parts, unflatten
from jaxdist.worker.precision import upcast
from jaxdist.worker.shapes import cached_eval_shape

# Folded into the keys of the second compression. No leaf has this index, so its keys differ from the first
# ones.
SECOND = np.uint32(2**32 - 1)


class Average(NamedTuple):
    """A mean of payloads.

    Attributes:
      mean: the mean, the same for every worker.
      decoded: this worker's payload, decoded.
      residual: the error of the second compression, for this worker's part.
    """

    mean: PyTree
    decoded: PyTree
    residual: PyTree


def average(
    tree: PyTree, compressor: Compressor, *, key: jax.Array, residual: PyTree = ()
) -> Average:
    """The mean of the decoded payloads of all workers.

    Args:
      tree: this worker's arrays, floating point. Every leaf is compressed separately.
      compressor: compresses the messages.
      key: the same for every worker.
      residual: the error of the second compression, see `second_residual`; (): it is not kept.

    Communication:
      See `average_bytes`. Payloads of small leaves are sent together.
    """
    leaves, structure = jax.tree.flatten(tree)
    warn_unless_sharded(compressor, leaves)
    stacks = plan_compression(compressor, leaves)
    stacked = _average_stacks(stacks.stack(leaves), stacks, compressor, key, residual)
    if compressor.route == "sum":
        check_summable(compressor, tree)
    return stacked._replace(
        mean=structure.unflatten(stacks.unstack(stacked.mean)),
        decoded=structure.unflatten(stacks.unstack(stacked.decoded)),
    )


def _average_stacks(
    arrays: list[jax.Array],
    stacks: Stacks,
    compressor: Compressor,
    key: jax.Array,
    residual: PyTree,
) -> Average:
    """`average` for stacked arrays; only the residual is not stacked."""
    if compressor.route == "sum":
        return _average_by_sum(arrays, stacks, compressor, key)
    worker_key = jax.random.fold_in(key, worker.index())
    if compressor.route == "gather":
        return _average_by_gather(arrays, stacks, compressor, worker_key)
    faults.refuse_away(
        f"with {compressor!r} every worker averages one part for all others",
        "leave the compressor out, or write jd.compress.top_k(0.01), whose payloads are sent to every worker",
    )
    return _average_by_exchange(arrays, stacks, compressor, worker_key, residual)


def average_bytes(tree: PyTree, compressor: Compressor) -> int:
    """The bytes that one worker sends in `average`: the operands of its collectives."""
    if compressor.route == "sum":  # summed in at least float32; the seed is known to all
        payloads = jax.tree.leaves(cached_eval_shape(_encode, tree, compressor))
        values = [x for x in payloads if _is_floating(x)]
        return mean_bytes(values) if compressor.sum_dtype is None else size_bytes(values)
    if compressor.route == "gather":
        return compressor.bytes(tree)
    workers = worker.count()
    parts = [plan_parts(x, workers).like for x in jax.tree.leaves(tree)]
    return workers * compressor.bytes(parts) + compressor.bytes([wide_shape(p) for p in parts])


def _encode(tree: PyTree, compressor: Compressor) -> list[PyTree]:
    return encode_leaves(compressor, keys.key(0), tree)


def second_residual(tree: PyTree, compressor: Compressor) -> PyTree:
    """The initial error of the second compression, zeros; () if the compressor's route has none."""
    if compressor.route != "exchange":
        return ()
    parts = [wide_shape(plan_parts(x, worker.count()).like) for x in jax.tree.leaves(tree)]
    return [jnp.zeros(p.shape, p.dtype) for p in parts]


def _average_by_sum(
    arrays: list[jax.Array], stacks: Stacks, compressor: Compressor, key: jax.Array
) -> Average:
    payloads = encode_stacks(compressor, key, stacks, arrays)
    leaves, structure = jax.tree.flatten(payloads)
    values = [x for x in leaves if _is_floating(x)]
    if compressor.sum_dtype is not None:
        values = [*map(upcast, values)]  # only the sum is rounded, not the mean

    means = iter(mean(values, compressor.sum_dtype))
    summed = jax.tree.unflatten(structure, [next(means) if _is_floating(x) else x for x in leaves])
    return Average(
        mean=decode_stacks(compressor, stacks, summed),
        decoded=decode_stacks(compressor, stacks, payloads),
        residual=(),
    )


def _average_by_gather(
    arrays: list[jax.Array], stacks: Stacks, compressor: Compressor, key: jax.Array
) -> Average:
    payloads = encode_stacks(compressor, key, stacks, arrays)
    buffers, unpack = buckets.pack(payloads)

    def add(total: PyTree, sent: tuple[jax.Array, list[jax.Array]]) -> tuple[PyTree, None]:
        present, buffers = sent
        decoded = decode_stacks(compressor, stacks, unpack(buffers))
        total = jax.tree.map(
            lambda t, x: t + jnp.where(present, x.astype(t.dtype), 0), total, decoded
        )
        return total, None

    # Decode one worker at a time: all payloads decoded at once would need W times the memory of the
    # parameters.
    zeros = [jnp.zeros(x.shape, wide_shape(x).dtype) for x in arrays]
    total, _ = lax.scan(add, zeros, (worker.present(), worker.all_gather(buffers)))
    n = jnp.maximum(worker.present_count(), 1)
    means = jax.tree.map(lambda t, x: (t / n.astype(t.dtype)).astype(x.dtype), total, arrays)
    return Average(means, decode_stacks(compressor, stacks, payloads), ())


def _average_by_exchange(
    arrays: list[jax.Array],
    stacks: Stacks,
    compressor: Compressor,
    key: jax.Array,
    residual: PyTree,
) -> Average:
    workers = worker.count()
    me = worker.index()
    second_key = jax.random.fold_in(key, SECOND)
    part_keys = stacks.map_positions(
        lambda i: jax.random.split(jax.random.fold_in(key, i), workers)
    )
    second_keys = stacks.map_positions(lambda i: jax.random.fold_in(second_key, i))

    def encode_leaf(like: Any, part_keys: jax.Array, x: jax.Array) -> PyTree:
        return encode_each(compressor, part_keys, x, plan_parts(like, workers))

    def decode_own_part(like: Any, payload: PyTree) -> jax.Array:
        return decode_part(compressor, payload, plan_parts(wide_shape(like), workers), me)

    def average_own_part(like: Any, payloads: PyTree) -> jax.Array:
        return worker.ordered_sum(jax.vmap(partial(decode_own_part, like))(payloads)) / workers

    def encode_own_part(like: Any, key: jax.Array, mean: jax.Array) -> PyTree:
        return encode_part(compressor, key, mean, plan_parts(wide_shape(like), workers), me)

    def decode_leaf(like: Any, payloads: PyTree, *, is_mean: bool) -> jax.Array:
        parts = plan_parts(wide_shape(like) if is_mean else like, workers)
        return unflatten(decode_each(compressor, payloads, parts).astype(like.dtype), like.shape)

    def decode_all(payloads: list[PyTree], *, is_mean: bool) -> list[jax.Array]:
        return stacks.map(partial(decode_leaf, is_mean=is_mean), payloads, in_axis=1)

    # Worker j receives part j of every worker's arrays, and averages them. The parts stay the first axis.
    payloads = stacks.map(encode_leaf, part_keys, arrays, out_axis=1)
    buffers, unpack = buckets.pack(payloads, leading=1)
    means = stacks.map(average_own_part, unpack(worker.all_to_all(buffers)), in_axis=1)
    if residual:
        means = [m + r for m, r in zip(means, stacks.stack(residual), strict=True)]

    # It compresses that mean again, and sends it to all.
    mean_payloads = stacks.map(encode_own_part, second_keys, means)
    if residual:
        sent_means = stacks.map(decode_own_part, mean_payloads)
        residual = stacks.unstack([m - sent for m, sent in zip(means, sent_means, strict=True)])

    buffers, unpack = buckets.pack(mean_payloads)
    gathered = unpack(worker.all_gather(buffers))
    return Average(
        decode_all(gathered, is_mean=True), decode_all(payloads, is_mean=False), residual
    )


def _is_floating(x: Any) -> bool:
    return jnp.issubdtype(x.dtype, jnp.floating)


class Parts(NamedTuple):
    """How the route `exchange` splits an array into one part for each worker.

    Each part has ceil(size / W) entries; the last ones may have fewer, or none. XLA needs equal shapes, so
    the payload of a short part is padded, not its entries. Padding the entries with zeros would, for example,
    decrease their mean magnitude.

    Attributes:
      like: shape [part] and dtype of a full part.
      full: the number of full parts, which come first.
      rest: the number of entries of the next part, possibly 0; all later parts are empty.
      workers: the number of parts.
    """

    like: jax.ShapeDtypeStruct
    full: int
    rest: int
    workers: int


def plan_parts(x: Any, workers: int) -> Parts:
    """Splits an array into one part for each worker.

    >>> parts = plan_parts(jnp.zeros(11), 4)
    >>> parts.like.shape, parts.full, parts.rest
    ((3,), 3, 2)
    """
    part_size = -(-x.size // workers)
    full, rest = divmod(x.size, part_size) if part_size else (workers, 0)
    return Parts(jax.ShapeDtypeStruct((part_size,), x.dtype), full, rest, workers)


def encode_each(compressor: Compressor, part_keys: jax.Array, x: jax.Array, parts: Parts) -> PyTree:
    """The payload of every part of an array: leaves `[workers, ...]`.

    Args:
      compressor: encodes the parts.
      part_keys: `[workers]`, one for each part.
      x: the array.
      parts: how it is split.
    """
    cut = to_parts(x, parts.workers)
    rows = [jax.vmap(compressor.encode)(part_keys[: parts.full], cut[: parts.full])]
    if parts.rest:
        short = compressor.encode(
            part_keys[parts.full], layout.with_length(cut[parts.full], parts.rest)
        )
        rows.append(jax.tree.map(lambda p: p[None], _pad_payload(compressor, short, parts)))

    return jax.tree.map(partial(_stack_parts, parts), *rows)


def decode_each(compressor: Compressor, payloads: PyTree, parts: Parts) -> jax.Array:
    """Decodes the payloads of all parts, for `unflatten`."""
    full = jax.tree.map(lambda p: p[: parts.full], payloads)
    rows = jax.vmap(lambda p: decode_array(compressor, p, parts.like))(full)
    if not parts.rest:
        return _stack_parts(parts, rows)
    short = _decode_short(compressor, jax.tree.map(lambda p: p[parts.full], payloads), parts)
    if not layout.axes():  # Padding would slow down the step.
        return jnp.concatenate([rows.ravel(), short])
    return _stack_parts(parts, rows, _with_shape(short, parts.like)[None])


def _stack_parts(parts: Parts, *rows: jax.Array) -> jax.Array:
    """Concatenates the rows of the full parts and of the short one, and adds zeros for the empty parts."""
    joined = jnp.concatenate(rows)
    return jnp.pad(joined, [(0, parts.workers - len(joined)), *[(0, 0)] * (joined.ndim - 1)])


def encode_part(
    compressor: Compressor, key: jax.Array, x: jax.Array, parts: Parts, me: jax.Array
) -> Any:
    """The payload of part `me` (traced), with entries `x` of shape `[part]`."""
    payload = compressor.encode(key, x)
    if not parts.rest:
        return payload
    short = compressor.encode(key, layout.with_length(x, parts.rest))
    short = _pad_payload(compressor, short, parts)
    return jax.tree.map(
        lambda full, short: jnp.where(me == parts.full, short, full), payload, short
    )


def decode_part(compressor: Compressor, payload: PyTree, parts: Parts, me: jax.Array) -> jax.Array:
    """Decodes the payload of part `me` (traced) into shape `[part]`, with zeros after its last entry."""
    decoded = decode_array(compressor, payload, parts.like)
    if parts.rest:
        short = _with_shape(_decode_short(compressor, payload, parts), parts.like)
        decoded = jnp.where(me == parts.full, short, decoded)
    filled = parts.full + 1 if parts.rest else parts.full
    return decoded if filled == parts.workers else jnp.where(me < filled, decoded, 0)


def _payload_shapes(compressor: Compressor, like: jax.ShapeDtypeStruct) -> PyTree:
    return jax.eval_shape(compressor.encode, jax.eval_shape(lambda: jax.random.key(0)), like)


def _with_shape(x: jax.Array, like: jax.ShapeDtypeStruct) -> jax.Array:
    """Pads or cuts the end of each dimension."""
    for axis, length in enumerate(like.shape):
        if x.shape[axis] != length:
            x = layout.with_length(x, length, axis)
    return x


def _pad_payload(compressor: Compressor, payload: PyTree, parts: Parts) -> PyTree:
    """Pads the payload of the short part to the shapes of that of a full one."""
    return jax.tree.map(_with_shape, payload, _payload_shapes(compressor, parts.like))


def _decode_short(compressor: Compressor, payload: PyTree, parts: Parts) -> jax.Array:
    """Decodes a padded payload of the short part into shape `[rest]`."""
    like = jax.ShapeDtypeStruct((parts.rest,), parts.like.dtype)
    unpadded = jax.tree.map(_with_shape, payload, _payload_shapes(compressor, like))
    return decode_array(compressor, unpadded, like)
