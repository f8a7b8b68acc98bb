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
from jaxdist.worker.shapes import ceil_div

# The entries of a block, if that divides all lengths. Accelerators pad shorter rows.
BLOCK = 128


def concatenate_flat(arrays: Sequence[jax.Array], length: int) -> jax.Array:
    """The entries of arrays of one dtype as one vector, padded with zeros to a length.

    >>> concatenate_flat([jnp.eye(2), jnp.ones(())], 6).tolist()
    [1.0, 0.0, 0.0, 1.0, 1.0, 0.0]
    """
    vectors = [flat.flatten(x) for x in arrays]
    if layout.is_split(length):
        return regroup(vectors, [length])[0]

    padding = length - sum(len(x) for x in vectors)
    if padding:
        vectors.append(jnp.zeros(padding, vectors[0].dtype))
    return jnp.concatenate(vectors)


def cut(vector: jax.Array, sizes: Sequence[int]) -> list[jax.Array]:
    """Consecutive segments from the start of a vector.

    >>> [x.tolist() for x in cut(jnp.arange(5), [1, 2])]
    [[0], [1, 2]]
    """
    if layout.is_split(vector.size):
        return regroup([vector], sizes)
    return [vector[end - size : end] for size, end in zip(sizes, accumulate(sizes), strict=True)]


def regroup(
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
    lengths = [len(x) for x in vectors]
    devices = layout.device_count()
    axis_names = tuple(layout.axes())
    if write_at is None:
        write_at = np.cumsum(lengths) - lengths
    if read_at is None:
        read_at = np.cumsum(sizes) - sizes

    # The longest arrays can be padded only as blocks, so their shards have to consist of whole blocks.
    shards = [n // devices for n in (*lengths, *sizes) if n > layout.MAX_LENGTH]
    block = math.gcd(BLOCK, *lengths, *sizes, *shards, *write_at.flat, *read_at.flat)
    end = int(max((write_at + lengths).max(), (read_at + sizes).max()))

    def count_turns(size: int) -> int:
        """The blocks that each device gets of an array, which is padded to send equally many to all."""
        return max(ceil_div(size, block * devices**2), 1) * devices

    buffer_length = count_turns(end) + 2 * devices
    if buffer_length > layout.MAX_LENGTH:
        raise Refused(
            f"{end:,} entries are too many for one flat array on a worker's {devices} devices; use more "
            f"devices, or arrays whose sizes are multiples of {BLOCK} times the number of workers"
        )

    def regroup_on_device(
        device: jax.Array, writes: jax.Array, reads: jax.Array, *blocks: jax.Array
    ) -> list[jax.Array]:
        def find_start(turn: jax.Array, first_device: jax.Array) -> jax.Array:
            # The devices before the one with an array's first block get their first block a turn later.
            return jnp.where(device[0] < first_device, turn + 1, turn)

        buffer = jnp.zeros((buffer_length, 1, block), vectors[0].dtype)
        for x, (turn, first_device) in zip(blocks, writes, strict=True):
            outgoing = jnp.roll(x.reshape(-1, devices, block), first_device, 1)
            received = lax.all_to_all(outgoing, axis_names, 1, 0, tiled=True)
            start = find_start(turn, first_device)
            buffer = lax.dynamic_update_slice_in_dim(buffer, received, start, 0)

        segments = []
        for size, (turn, first_device) in zip(sizes, reads, strict=True):
            start = find_start(turn, first_device)
            outgoing = lax.dynamic_slice_in_dim(buffer, start, count_turns(size))
            received = lax.all_to_all(outgoing, axis_names, 0, 1, tiled=True)
            segments.append(jnp.roll(received, -first_device, 1).reshape(-1, block))
        return segments

    blocks = [_to_blocks(x, count_turns(len(x)) * devices, block) for x in vectors]
    writes = _locate_blocks(write_at // block, devices, row)
    reads = _locate_blocks(read_at // block, devices, row)

    split = layout.along(0)
    in_specs = (split, PartitionSpec(), PartitionSpec()) + (split,) * len(blocks)
    move = layout.on_shards(regroup_on_device, in_specs, split)
    segments = move(layout.device_numbers(), writes, reads, *blocks)
    return [_from_blocks(x, size, block) for x, size in zip(segments, sizes, strict=True)]


def concatenate_columns(
    stacks: Sequence[jax.Array],
) -> tuple[jax.Array, Callable[[jax.Array], list[jax.Array]]]:
    """Makes one matrix of arrays `[n, ...]`, and returns the function that cuts a row into arrays `[...]`.

    Each device concatenates its own shards, so the order of the columns depends on the layout, and columns
    of zeros may lie between them.

    >>> matrix, restore = concatenate_columns([jnp.ones((3, 2, 2)), jnp.ones(3)])
    >>> matrix.shape, [x.shape for x in restore(matrix[0])]
    ((3, 5), [(2, 2), ()])
    """
    axes = layout.axes()
    operands = []
    specs = []
    for x in stacks:
        shape = x.shape[1:]
        names = layout.axes_by_dimension(layout.infer_spec(shape), len(shape))
        spec = layout.complete_spec(shape, names, axes)
        uses_all_axes = len(jax.tree.leaves(list(spec))) == len(axes)
        if uses_all_axes:
            operands.append(x)
            specs.append(spec)
        else:
            operands.append(layout.pad_to_devices(jax.vmap(flat.flatten)(x), 1))
            specs.append(layout.along(0))

    # Tracing `join_shards` records these for `split_row`.
    shard_shapes: list[tuple[int, ...]] = []

    def join_shards(*shards: jax.Array) -> jax.Array:
        shard_shapes[:] = [x.shape[1:] for x in shards]
        return jnp.concatenate([x.reshape(len(x), -1) for x in shards], 1)

    def split_row(row: jax.Array) -> list[jax.Array]:
        parts = lax.split(row, [math.prod(shape) for shape in shard_shapes])
        return list(map(jnp.reshape, parts, shard_shapes, strict=True))

    def restore_shape(part: jax.Array, stack: jax.Array) -> jax.Array:
        if part.shape == stack.shape[1:]:
            return part
        unpadded = layout.with_length(part, stack.size // len(stack))
        return flat.unflatten(unpadded, stack.shape[1:])

    def restore(row: jax.Array) -> list[jax.Array]:
        parts = layout.on_shards(split_row, layout.along(0), specs)(row)
        return [restore_shape(part, stack) for part, stack in zip(parts, stacks, strict=True)]

    stack_specs = tuple(PartitionSpec(None, *spec) for spec in specs)
    matrix = layout.on_shards(join_shards, stack_specs, layout.along(1))(*operands)
    return matrix, restore


def _to_blocks(vector: jax.Array, count: int, block: int) -> jax.Array:
    """A vector as `[count, block]`, padded with zeros."""
    if count * block > layout.MAX_LENGTH:
        return layout.with_length(flat.to_rows(vector, block), count)
    return layout.with_length(vector, count * block).reshape(count, block)


def _from_blocks(blocks: jax.Array, size: int, block: int) -> jax.Array:
    """The inverse of `_to_blocks`, for a vector of this size."""
    if blocks.size > layout.MAX_LENGTH:
        blocks = layout.with_length(blocks, size // block)
    return flat.from_rows(blocks, size)


def _locate_blocks(blocks: np.ndarray, devices: int, row: jax.Array | None) -> jax.Array:
    """The turn and the device of each of these blocks: `[blocks, 2]`."""
    places = jnp.asarray(np.stack(np.divmod(blocks, devices), -1), jnp.int32)
    return places[row] if blocks.ndim > 1 else places
