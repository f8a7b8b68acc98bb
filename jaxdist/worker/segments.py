"""Concatenates flat arrays that are split over the devices of a worker, and cuts the result at other places.

XLA would gather them, because most entries change their device. Here one all-to-all spreads each array in
turns: of D devices, device d gets the blocks d, d + D, d + 2 D, ... of the concatenation. Every device then
has an equal part of any segment, so it can concatenate and cut alone. A second all-to-all restores the
order.
"""

import math
from collections.abc import Callable, Sequence
from itertools import accumulate

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import PartitionSpec

from jaxdist.errors import Refused
from jaxdist.worker import flat, layout

# The entries of a block, if that divides all lengths. Accelerators pad shorter rows.
BLOCK = 128


def concatenated(arrays: Sequence[jax.Array], length: int) -> jax.Array:
    """The entries of arrays of one dtype as one vector, padded with zeros to a length.

    >>> concatenated([jnp.eye(2), jnp.ones(())], 6).tolist()
    [1.0, 0.0, 0.0, 1.0, 1.0, 0.0]
    """
    vectors = [*map(flat.flatten, arrays)]
    if layout.is_split(length):
        return regrouped(vectors, [length])[0]
    missing = length - sum(map(len, vectors))
    return jnp.concatenate([*vectors, jnp.zeros(missing, vectors[0].dtype)] if missing else vectors)


def cut(vector: jax.Array, sizes: Sequence[int]) -> list[jax.Array]:
    """Consecutive segments from the start of a vector.

    >>> [x.tolist() for x in cut(jnp.arange(5), [1, 2])]
    [[0], [1, 2]]
    """
    if layout.is_split(vector.size):
        return regrouped([vector], sizes)
    return [vector[end - size : end] for size, end in zip(sizes, accumulate(sizes), strict=True)]


def regrouped(
    vectors: Sequence[jax.Array],
    sizes: Sequence[int],
    *,
    write_at: np.ndarray | None = None,
    read_at: np.ndarray | None = None,
    row: jax.Array | None = None,
) -> list[jax.Array]:
    """Segments of the concatenation of vectors, which continues with zeros; for a worker of several devices.

    Args:
      vectors: arrays of one dtype, as `flat.flatten` returns them.
      sizes: the length of each segment.
      write_at: where each vector begins, in ascending order; it overwrites the end of earlier ones. None
        means one after the other.
      read_at: the same for the segments.
      row: which row to use, if these positions are matrices, such as with one row for each worker.

    Raises:
      Refused: there are too many blocks for positions in int32.
    """
    lengths, devices, names = [*map(len, vectors)], layout.device_count(), tuple(layout.axes())
    write_at = np.cumsum(lengths) - lengths if write_at is None else write_at
    read_at = np.cumsum(sizes) - sizes if read_at is None else read_at
    # The longest arrays can be padded only as blocks, so their shards have to consist of whole blocks.
    shards = [n // devices for n in (*lengths, *sizes) if n > layout.LONGEST]
    block = math.gcd(BLOCK, *lengths, *sizes, *shards, *write_at.flat, *read_at.flat)
    end = int(max((write_at + lengths).max(), (read_at + sizes).max()))

    def turns(size: int) -> int:
        """The blocks that each device gets of an array, which is padded to send equally many to all."""
        return max(-(-size // (block * devices**2)), 1) * devices

    if turns(end) + 2 * devices > layout.LONGEST:
        raise Refused(
            f"{end:,} entries are too many for one flat array on a worker's {devices} devices; use more "
            f"devices, or arrays whose sizes are multiples of {BLOCK} times the number of workers"
        )

    def on_device(
        me: jax.Array, writes: jax.Array, reads: jax.Array, *blocks: jax.Array
    ) -> list[jax.Array]:
        line = jnp.zeros((turns(end) + 2 * devices, 1, block), vectors[0].dtype)
        for x, (turn, first) in zip(blocks, writes, strict=True):
            sent = jnp.roll(x.reshape(-1, devices, block), first, 1)
            mine = lax.all_to_all(sent, names, 1, 0, tiled=True)
            line = lax.dynamic_update_slice_in_dim(
                line, mine, jnp.where(me[0] < first, turn + 1, turn), 0
            )
        segments = []
        for size, (turn, first) in zip(sizes, reads, strict=True):
            mine = lax.dynamic_slice_in_dim(
                line, jnp.where(me[0] < first, turn + 1, turn), turns(size)
            )
            received = lax.all_to_all(mine, names, 0, 1, tiled=True)
            segments.append(jnp.roll(received, -first, 1).reshape(-1, block))
        return segments

    blocks = [_to_blocks(x, turns(len(x)) * devices, block) for x in vectors]
    places = [_places(at // block, devices, row) for at in (write_at, read_at)]
    split, whole = layout.along(0), PartitionSpec()
    move = layout.on_shards(on_device, (split, whole, whole, *[split] * len(blocks)), split)
    made = move(layout.device_numbers(), *places, *blocks)
    return [
        flat.from_rows(layout.with_length(x, n // block) if x.size > layout.LONGEST else x, n)
        for x, n in zip(made, sizes, strict=True)
    ]


def side_by_side(
    stacks: Sequence[jax.Array],
) -> tuple[jax.Array, Callable[[jax.Array], list[jax.Array]]]:
    """Makes one matrix of arrays `[n, ...]`, and returns the function that cuts a row into arrays `[...]`.

    Each device concatenates its own shards, so the order of the columns depends on the layout, and columns
    of zeros may lie between them.

    >>> matrix, restore = side_by_side([jnp.ones((3, 2, 2)), jnp.ones(3)])
    >>> matrix.shape, [x.shape for x in restore(matrix[0])]
    ((3, 5), [(2, 2), ()])
    """
    axes, even, specs = layout.axes(), [], []
    for x in stacks:
        shape = x.shape[1:]
        spec = layout.completed(shape, layout.names_of(layout.spec_of(shape), len(shape)), axes)
        divides = len(jax.tree.leaves([*spec])) == len(axes)
        even.append(x if divides else layout.evened(jax.vmap(flat.flatten)(x), 1))
        specs.append(spec if divides else layout.along(0))
    shard_shapes: list[tuple[int, ...]] = []

    def joined(*shards: jax.Array) -> jax.Array:
        shard_shapes[:] = [x.shape[1:] for x in shards]
        return jnp.concatenate([x.reshape(len(x), -1) for x in shards], 1)

    def parted(row: jax.Array) -> list[jax.Array]:
        parts = lax.split(row, [*map(math.prod, shard_shapes)])
        return [*map(jnp.reshape, parts, shard_shapes)]

    def restore(row: jax.Array) -> list[jax.Array]:
        return [
            y
            if y.shape == x.shape[1:]
            else flat.unflatten(layout.with_length(y, x.size // len(x)), x.shape[1:])
            for x, y in zip(
                stacks, layout.on_shards(parted, layout.along(0), specs)(row), strict=True
            )
        ]

    stacked = tuple(PartitionSpec(None, *spec) for spec in specs)
    return layout.on_shards(joined, stacked, layout.along(1))(*even), restore


def _to_blocks(vector: jax.Array, count: int, block: int) -> jax.Array:
    """A vector as `[count, block]`, padded with zeros."""
    if count * block > layout.LONGEST:
        return layout.with_length(flat.to_rows(vector, block), count)
    return layout.with_length(vector, count * block).reshape(count, block)


def _places(blocks: np.ndarray, devices: int, row: jax.Array | None) -> jax.Array:
    """The turn and the device of each of these blocks: `[blocks, 2]`."""
    places = jnp.asarray(np.stack(np.divmod(blocks, devices), -1), jnp.int32)
    return places[row] if blocks.ndim > 1 else places
