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
from jaxdist.worker.shapes import ceil_div

# The values of some entries of a flat array, and their indices.
Entries = tuple[jax.Array, jax.Array]


def mark_largest(scores: jax.Array, count: int | jax.Array) -> jax.Array:
    """Marks the `count` largest of floating-point scores, in any layout; ties go to the first entries.

    The order is that of `lax.top_k`, in which a NaN without a sign is the largest number.

    >>> mark_largest(jnp.array([1.0, -3.0, 2.0, 1.0]), 2).tolist()
    [True, False, True, False]
    """
    check_size("selecting the largest entries", scores.size)

    # The threshold is found bit by bit, so the scores become unsigned integers that sort in the same order.
    bits = 8 * scores.dtype.itemsize
    unsigned = jnp.dtype(f"uint{bits}").type
    raw = lax.bitcast_convert_type(scores, unsigned)
    sign = unsigned(1 << (bits - 1))
    order = jnp.where(raw >= sign, ~raw, raw | sign)
    count = jnp.asarray(count).astype(jnp.int32)
    order = lax.optimization_barrier(order)  # XLA could round the scores differently for each use.
    threshold = _bisect(lambda x: (order >= x).sum(dtype=jnp.int32) >= count, bits, unsigned)

    # Entries that equal the threshold fill the remaining places.
    is_tied = order == threshold
    remaining = count - (order > threshold).sum(dtype=jnp.int32)

    def is_tied_before(end: jax.Array) -> jax.Array:
        index = jnp.zeros(scores.shape, jnp.int32)
        for axis, length in enumerate(scores.shape):
            index = index * length + lax.broadcasted_iota(jnp.int32, scores.shape, axis)
        return is_tied & (index < end)

    index_bits = scores.size.bit_length()
    end = _bisect(
        lambda x: is_tied_before(x).sum(dtype=jnp.int32) <= remaining, index_bits, jnp.int32
    )
    return (order > threshold) | is_tied_before(end)


def _bisect(holds: Callable[[jax.Array], jax.Array], bits: int, dtype: Any) -> jax.Array:
    """The largest integer of so many bits up to which a condition holds."""

    def try_bit(prefix: jax.Array, bit: jax.Array) -> tuple[jax.Array, None]:
        return jnp.where(holds(prefix | bit), prefix | bit, prefix), None

    powers = jnp.ones(bits, dtype) << jnp.arange(bits, dtype=dtype)
    return lax.scan(try_bit, jnp.zeros((), dtype), powers, reverse=True)[0]


def check_size(what: str, size: int) -> None:
    """Rejects an array whose entries cannot be numbered in int32."""
    if size > layout.MAX_LENGTH:
        raise Refused(
            f"{what} takes arrays of up to {layout.MAX_LENGTH:,} entries, and one has {size:,}; stack "
            "fewer layers in one array, or compress with jd.compress.chunked_top_k(64, chunk=4096)"
        )


def top_entries(flat: jax.Array, count: int) -> tuple[jax.Array, jax.Array]:
    """The values and indices of the `count` entries of largest magnitude of a flat array, in any order."""
    if not layout.is_split(flat.size):
        indices = lax.top_k(jnp.abs(flat), count)[1]
        return flat[indices], indices

    devices = layout.device_count()
    axis_names = tuple(layout.axes())
    slots = ceil_div(count, devices)  # The length of each device's piece of the result.

    def collect(piece: jax.Array, is_selected: jax.Array, device_number: jax.Array) -> Entries:
        device = device_number[0]
        local_count = is_selected.sum(dtype=jnp.int32)
        is_earlier = jnp.arange(devices, dtype=jnp.int32) < device
        all_counts = lax.all_gather(local_count, axis_names)
        earlier_count = jnp.where(is_earlier, all_counts, 0).sum(dtype=jnp.int32)
        selected = jnp.flatnonzero(is_selected, size=min(count, len(piece))).astype(jnp.int32)

        def fill(entries: Entries, turn: jax.Array) -> tuple[Entries, None]:
            """Writes this device's entries into the piece of the result that is passing by."""
            owner = (device - turn) % devices
            rank = owner * slots + jnp.arange(slots, dtype=jnp.int32) - earlier_count
            is_local = (rank >= 0) & (rank < local_count)
            positions = selected[jnp.clip(rank, 0, len(selected) - 1)]
            local = (piece[positions], device * len(piece) + positions)
            filled = jax.tree.map(lambda new, old: jnp.where(is_local, new, old), local, entries)
            return _send_to_next(filled, axis_names), None

        empty = (jnp.zeros(slots, piece.dtype), jnp.zeros(slots, jnp.int32))
        entries, _ = lax.scan(fill, empty, jnp.arange(devices, dtype=jnp.int32))
        return entries

    values, indices = _map_pieces(collect, flat, mark_largest(jnp.abs(flat), count))
    return layout.with_length(values, count), layout.with_length(indices, count)


def from_entries(values: jax.Array, indices: jax.Array, size: int) -> jax.Array:
    """A flat array with the values at their indices, and zeros elsewhere."""
    if not layout.is_split(size):
        return jnp.zeros(size, values.dtype).at[indices].set(values)

    devices = layout.device_count()
    axis_names = tuple(layout.axes())
    length = ceil_div(size, devices)

    def scatter(values: jax.Array, indices: jax.Array, device: jax.Array) -> jax.Array:
        def write(_: jax.Array, carry: tuple[jax.Array, Entries]) -> tuple[jax.Array, Entries]:
            piece, (values, indices) = carry
            positions = indices - device[0] * length
            piece = piece.at[positions].set(values, mode="drop", wrap_negative_indices=False)
            return piece, _send_to_next((values, indices), axis_names)

        zeros = jnp.zeros(length, values.dtype)
        piece, _ = lax.fori_loop(0, devices, write, (zeros, (values, indices)))
        return piece

    padded = _map_pieces(scatter, values, layout.pad_to_devices(indices, fill=-1))
    return layout.with_length(padded, size)


def _map_pieces(function: Callable[..., Any], *arrays: jax.Array) -> Any:
    """Calls a function with each device's piece of flat arrays, and with the device's number, `[1]`."""
    mapped = layout.on_shards(function, layout.along(0), layout.along(0))
    return mapped(*map(layout.pad_to_devices, arrays), layout.device_numbers())


def _send_to_next(entries: Entries, axis_names: tuple[str, ...]) -> Entries:
    devices = lax.axis_size(axis_names)
    return lax.ppermute(entries, axis_names, [(d, (d + 1) % devices) for d in range(devices)])
