"""Selects, reads and writes single entries of an array that is split over the devices of a worker.

XLA would gather the array for a sort, and the list of entries for indexing. Here the largest entries are
found by counting, and the pieces of the list go round a ring of the devices.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from jaxdist.errors import Refused
from jaxdist.worker import layout


def largest(scores: jax.Array, count: int | jax.Array) -> jax.Array:
    """Marks the `count` largest of floating-point scores, in any layout; ties go to the first entries.

    The order is that of `lax.top_k`, in which a NaN without a sign is the largest number.

    >>> largest(jnp.array([1.0, -3.0, 2.0, 1.0]), 2).tolist()
    [True, False, True, False]
    """
    check_size("selecting the largest entries", scores.size)
    bits = 8 * scores.dtype.itemsize
    unsigned = jnp.dtype(f"uint{bits}").type
    raw, sign = lax.bitcast_convert_type(scores, unsigned), unsigned(1 << bits - 1)
    order, wanted = jnp.where(raw >= sign, ~raw, raw | sign), jnp.asarray(count).astype(jnp.int32)
    order = lax.optimization_barrier(order)  # XLA could round the scores differently for each use.
    least = _bisect(lambda x: (order >= x).sum(dtype=jnp.int32) >= wanted, bits, unsigned)
    is_tied, ties = order == least, wanted - (order > least).sum(dtype=jnp.int32)

    def tied_before(end: jax.Array) -> jax.Array:
        index = jnp.zeros(scores.shape, jnp.int32)
        for axis, length in enumerate(scores.shape):
            index = index * length + lax.broadcasted_iota(jnp.int32, scores.shape, axis)
        return is_tied & (index < end)

    digits = scores.size.bit_length()
    end = _bisect(lambda x: tied_before(x).sum(dtype=jnp.int32) <= ties, digits, jnp.int32)
    return (order > least) | tied_before(end)


def _bisect(holds: Callable[[jax.Array], jax.Array], bits: int, dtype: Any) -> jax.Array:
    """The largest integer of so many bits up to which a condition holds."""

    def with_bit(prefix: jax.Array, bit: jax.Array) -> tuple[jax.Array, None]:
        return jnp.where(holds(prefix | bit), prefix | bit, prefix), None

    powers = jnp.ones(bits, dtype) << jnp.arange(bits, dtype=dtype)
    return lax.scan(with_bit, jnp.zeros((), dtype), powers, reverse=True)[0]


def check_size(what: str, size: int) -> None:
    """Rejects an array whose entries cannot be numbered in int32."""
    if size > layout.LONGEST:
        raise Refused(
            f"{what} takes arrays of up to {layout.LONGEST:,} entries, and one has {size:,}; stack "
            "fewer layers in one array, or compress with jd.compress.chunked_top_k(64, chunk=4096)"
        )


def top_entries(flat: jax.Array, count: int) -> tuple[jax.Array, jax.Array]:
    """The values and indices of the `count` entries of largest magnitude of a flat array, in any order."""
    if not layout.is_split(flat.size):
        indices = lax.top_k(jnp.abs(flat), count)[1]
        return flat[indices], indices
    devices, names = layout.device_count(), tuple(layout.axes())
    each = -(-count // devices)

    def of_device(piece: jax.Array, is_kept: jax.Array, device: jax.Array) -> Any:
        me, kept = device[0], is_kept.sum(dtype=jnp.int32)
        earlier = jnp.arange(devices, dtype=jnp.int32) < me
        before = jnp.where(earlier, lax.all_gather(kept, names), 0).sum(dtype=jnp.int32)
        places = jnp.flatnonzero(is_kept, size=min(count, len(piece))).astype(jnp.int32)

        def fill(entries: Any, turn: jax.Array) -> tuple[Any, None]:
            rank = (me - turn) % devices * each + jnp.arange(each, dtype=jnp.int32) - before
            is_mine, at = (rank >= 0) & (rank < kept), places[jnp.clip(rank, 0, len(places) - 1)]
            mine = piece[at], me * len(piece) + at
            filled = jax.tree.map(lambda new, old: jnp.where(is_mine, new, old), mine, entries)
            return _to_next(filled, names), None

        empty = jnp.zeros(each, piece.dtype), jnp.zeros(each, jnp.int32)
        return lax.scan(fill, empty, jnp.arange(devices, dtype=jnp.int32))[0]

    values, indices = _on_pieces(of_device, flat, largest(jnp.abs(flat), count))
    return layout.with_length(values, count), layout.with_length(indices, count)


def from_entries(values: jax.Array, indices: jax.Array, size: int) -> jax.Array:
    """A flat array with the values at their indices, and zeros elsewhere."""
    if not layout.is_split(size):
        return jnp.zeros(size, values.dtype).at[indices].set(values)
    devices, names = layout.device_count(), tuple(layout.axes())
    length = -(-size // devices)

    def of_device(values: jax.Array, indices: jax.Array, device: jax.Array) -> jax.Array:
        def write(_: jax.Array, carried: Any) -> Any:
            piece, (values, indices) = carried
            at = piece.at[indices - device[0] * length]
            piece = at.set(values, mode="drop", wrap_negative_indices=False)
            return piece, _to_next((values, indices), names)

        zeros = jnp.zeros(length, values.dtype)
        return lax.fori_loop(0, devices, write, (zeros, (values, indices)))[0]

    return layout.with_length(_on_pieces(of_device, values, layout.evened(indices, fill=-1)), size)


def _on_pieces(function: Callable[..., Any], *arrays: jax.Array) -> Any:
    """Calls a function with each device's piece of flat arrays, and with the device's number, `[1]`."""
    mapped = layout.on_shards(function, layout.along(0), layout.along(0))
    return mapped(*map(layout.evened, arrays), layout.device_numbers())


def _to_next(tree: Any, names: tuple[str, ...]) -> Any:
    devices = lax.axis_size(names)
    return lax.ppermute(tree, names, [(d, (d + 1) % devices) for d in range(devices)])
