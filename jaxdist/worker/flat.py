"""Flattens an array that is split over the devices of a worker, without gathering it.

For `x.ravel()` XLA gathers the whole array on every device, unless it is split along its first dimension.
The functions here have the results of `ravel`, `pad` and `reshape`, and are just these on a single device.

An array is viewed as a matrix of which every device holds some columns. One all-to-all then gives each device
the whole rows that cover its piece of the flat array. Layouts that have no such view need one more all-to-all
for each mesh axis, unless a shard is only a few contiguous blocks, which are then sent directly.
"""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import PartitionSpec

from jaxdist.worker import lane_permutes, layout
from jaxdist.worker.shapes import ceil_div, round_up

# A shard that consists of at most this number of contiguous blocks sends them one by one.
FEW_BLOCKS = 32


def flatten(x: jax.Array) -> jax.Array:
    """`x.ravel()`, of which each device of the worker holds one contiguous piece.

    >>> flatten(jnp.eye(2)).tolist()
    [1.0, 0.0, 0.0, 1.0]
    """
    if x.ndim == 1 or not layout.is_split(x.size):
        return layout.split(x.ravel())
    return layout.split(to_parts(x, 1)[0])


def to_parts(x: jax.Array, parts: int) -> jax.Array:
    """The flat array as `[parts, ceil(size / parts)]`, padded with zeros; a device has a piece of each.

    >>> to_parts(jnp.arange(1, 6), 2).tolist()
    [[1, 2, 3], [4, 5, 0]]
    """
    length = ceil_div(x.size, parts)
    if not layout.is_split(x.size):
        return layout.with_length(x.ravel(), parts * length).reshape(parts, length)

    plan = _make_plan(x.shape, parts)
    source = _block_sources(x.shape, plan)
    if source is not None:
        return _move_blocks(x, source, layout.infer_spec(x.shape), layout.along(1), (parts, length))

    x = layout.with_length(x, plan.shape[0]) if x.ndim == 1 else layout.shard_like_param(x)
    move = layout.on_shards(plan.pieces, (plan.spec, layout.along(1)), layout.along(1))
    pieces = move(plan.view(x), plan.offsets)
    return layout.with_length(pieces, length, 1)


def unflatten(flat: jax.Array, shape: tuple[int, ...]) -> jax.Array:
    """The inverse of `flatten` and of `to_parts`, in the layout of a parameter of this shape.

    >>> unflatten(to_parts(jnp.eye(2), 3), (2, 2)).tolist()
    [[1.0, 0.0], [0.0, 1.0]]
    """
    size = math.prod(shape)
    if flat.shape == shape:
        return flat
    if not layout.is_split(size):
        return flat.ravel()[:size].reshape(shape)

    parts = layout.pad_to_devices(jnp.atleast_2d(flat), 1)
    plan = _make_plan(shape, len(parts))
    source = _block_sources(shape, plan)
    if source is not None:
        inverse = np.argsort(source)
        return _move_blocks(parts, inverse, layout.along(1), layout.infer_spec(shape), shape)

    def restore_shard(pieces: jax.Array, offsets: jax.Array) -> jax.Array:
        # Moving and padding entries is linear, and its transpose moves them back.
        shard_type = jax.ShapeDtypeStruct(plan.shard_shape, pieces.dtype)
        move_back = jax.linear_transpose(lambda x: plan.pieces(x, offsets)[None], shard_type)
        # The new axis makes a new value: the argument itself may have the type of a user's `shard_map`.
        (shard,) = move_back(pieces[None])
        return shard

    view = layout.on_shards(restore_shard, layout.along(1), plan.spec)(parts, plan.offsets)
    x = view.reshape(*plan.leading, -1)[..., : plan.width].reshape(plan.shape)
    return layout.with_length(x, size) if len(shape) == 1 else layout.shard_like_param(x)


def to_rows(flat: jax.Array, width: int, *, fill: Any = 0) -> jax.Array:
    """Groups the first dimension into `[rows, width]`, with padding; each device has some whole rows.

    >>> to_rows(jnp.arange(1, 6), 2).tolist()
    [[1, 2], [3, 4], [5, 0]]
    """
    count = ceil_div(len(flat), width)
    padded_count = count
    if layout.is_split(flat.size):
        padded_count = round_up(count, layout.device_count())

    padded = layout.with_length(flat, padded_count * width, fill=fill)
    rows = padded.reshape(padded_count, width, *flat.shape[1:])
    return layout.with_length(rows, count)


def from_rows(rows: jax.Array, length: int) -> jax.Array:
    """The inverse of `to_rows`, for an array of this length."""
    if layout.is_split(rows.size):
        rows = layout.pad_to_devices(rows)
    return layout.with_length(lax.collapse(rows, 0, 2), length)


def map_rows(function: Callable[..., Any], *arrays: jax.Array) -> Any:
    """Calls a function that treats each row separately, such as a top-k, with the rows of each device."""
    count = len(arrays[0])
    if not layout.axes() or not count:
        return function(*arrays)
    mapped = layout.on_shards(function, layout.along(0), layout.along(0))
    results = mapped(*map(layout.pad_to_devices, arrays))
    return jax.tree.map(lambda x: layout.with_length(x, count), results)


class _Plan(NamedTuple):
    """How an array gets from its own layout to flat pieces.

    Attributes:
      shape: the shape of the array.
      axes: the sizes of the worker's mesh axes.
      leading: the array is viewed as `[*leading, width]`.
      names: the mesh axes of each leading dimension. All others split the width.
      width: the length of a row.
      starts: where each piece begins in the flat array, `[parts, devices]`.
      length: the length of a piece.
    """

    shape: tuple[int, ...]
    axes: dict[str, int]
    leading: tuple[int, ...]
    names: list[tuple[str, ...]]
    width: int
    starts: np.ndarray
    length: int

    @property
    def columns(self) -> int:
        """The number of columns for each device."""
        return ceil_div(self.width, math.prod(self.axes.values()))

    @property
    def offsets(self) -> jax.Array:
        """Where each piece begins in its first row."""
        return jnp.asarray(self.starts % self.width, jnp.int32)

    @property
    def spec(self) -> PartitionSpec:
        """The layout of `view`."""
        leading_axes = jax.tree.leaves(self.names)
        column_axes = [None if axis in leading_axes else axis for axis in self.axes]
        return PartitionSpec(*self.names, *column_axes)

    @property
    def shard_shape(self) -> tuple[int, ...]:
        """The shape of a shard of `view`."""
        view_shape = (*self.leading, *self.axes.values(), self.columns)
        return _shard_shape(view_shape, self.spec, self.axes)

    def view(self, x: jax.Array) -> jax.Array:
        """Cuts the rows into one group of columns for each device: `[*leading, *mesh, columns]`."""
        rows = x.reshape(*self.leading, self.width)
        padding = -self.width % math.prod(self.axes.values())
        if padding:
            rows = jnp.pad(rows, [(0, 0)] * len(self.leading) + [(0, padding)])
        return rows.reshape(*self.leading, *self.axes.values(), self.columns)

    def pieces(self, shard: jax.Array, offsets: jax.Array) -> jax.Array:
        """This device's pieces `[parts, length]`, from its shard of `view` and its `offsets`."""
        for dimension, names in enumerate(self.names):
            for name in reversed(names):
                group = len(self.leading) + [*self.axes].index(name)
                shard = lax.all_to_all(shard, name, group, dimension, tiled=True)
        matrix = shard.reshape(-1, self.columns)

        # This device now has its columns of all rows. It sends every device the rows that cover its pieces.
        parts, devices = self.starts.shape
        max_offset = int((self.starts % self.width).max())
        rows_per_piece = ceil_div(max_offset + self.length, self.width)
        is_aligned = (
            len(matrix) == parts * devices * rows_per_piece
            and rows_per_piece * self.width == self.length
            and self.starts[-1, -1] + self.length == len(matrix) * self.width
        )
        if is_aligned:
            outgoing = matrix.reshape(parts, devices, rows_per_piece, self.columns)
        else:
            first_rows = jnp.asarray(self.starts // self.width, jnp.int32)[..., None]
            row_indices = first_rows + jnp.arange(rows_per_piece, dtype=jnp.int32)[None, None]
            outgoing = jnp.take(matrix, row_indices, axis=0, mode="fill", fill_value=0)
        rows = lax.all_to_all(outgoing, tuple(self.axes), 1, 3, tiled=True)[..., : self.width]

        flat_rows = rows.reshape(parts, -1)
        if is_aligned:
            return flat_rows
        cut_pieces = jax.vmap(lambda x, offset: lax.dynamic_slice(x, offset, (self.length,)))
        return cut_pieces(flat_rows, offsets)


def _count_shards(names: tuple[str, ...], axes: dict[str, int]) -> int:
    return math.prod(axes[name] for name in names)


def _shard_shape(
    shape: tuple[int, ...], spec: PartitionSpec, axes: dict[str, int]
) -> tuple[int, ...]:
    names = layout.axes_by_dimension(spec, len(shape))
    return tuple(n // _count_shards(part, axes) for n, part in zip(shape, names, strict=True))


def _block_sources(shape: tuple[int, ...], plan: _Plan) -> np.ndarray | None:
    """For each block of the pieces, its number among the blocks of the shards; both are counted by device.

    None if the blocks are many or uneven, or if one all-to-all is enough.
    """
    names = layout.axes_by_dimension(layout.infer_spec(shape), len(shape))
    parts, devices = plan.starts.shape
    is_even = parts * devices * plan.length == math.prod(shape)
    if not (is_even and any(plan.names) and tuple(plan.axes) in names):
        return None

    split_dimension = names.index(tuple(plan.axes))
    contiguous_size = math.prod(shape[split_dimension:]) // devices
    block_size = math.gcd(contiguous_size, plan.length)
    if parts * plan.length > FEW_BLOCKS * block_size:
        return None

    blocks = np.arange(math.prod(shape) // block_size)

    def order_by_device(run_length: int) -> np.ndarray:
        return blocks.reshape(-1, devices, run_length // block_size).swapaxes(0, 1).ravel()

    shard_blocks = order_by_device(contiguous_size)
    piece_blocks = order_by_device(plan.length)
    return np.argsort(shard_blocks)[piece_blocks]


def _move_blocks(
    x: jax.Array,
    source: np.ndarray,
    before: PartitionSpec,
    after: PartitionSpec,
    shape: tuple[int, ...],
) -> jax.Array:
    """Reshapes an array, and changes its layout, by a permutation of equal blocks."""
    axes = layout.axes()
    blocks_per_device = len(source) // layout.device_count()

    def send(block: jax.Array, senders: list[int]) -> jax.Array:
        pairs = [(sender, receiver) for receiver, sender in enumerate(senders)]
        return lax.ppermute(block, tuple(axes), pairs)

    def move(shard: jax.Array, device: jax.Array) -> jax.Array:
        blocks = shard.reshape(blocks_per_device, -1)
        blocks = lane_permutes.permute_rows(blocks, source, device[0], send)
        return blocks.reshape(_shard_shape(shape, after, axes))

    return layout.on_shards(move, (before, layout.along(0)), after)(x, layout.device_numbers())


def _make_plan(shape: tuple[int, ...], parts: int) -> _Plan:
    axes = layout.axes()
    devices = layout.device_count()
    part_length = ceil_div(math.prod(shape), parts)
    length = ceil_div(part_length, devices)
    starts = np.arange(parts)[:, None] * part_length + np.arange(devices) * length

    if len(shape) == 1:  # Padding gives the shards of any vector a width that the devices divide.
        shape = (round_up(shape[0], devices**2),)
        names = [tuple(axes)]
    else:
        names = layout.axes_by_dimension(layout.infer_spec(shape), len(shape))

    last_split = max((d for d, mesh_axes in enumerate(names) if mesh_axes), default=0)
    trailing_size = math.prod(shape[last_split:])

    def overhead(width: int) -> float:
        """The entries that are sent for each one that is needed."""
        padding_factor = 1 + (-width % devices) / width
        if part_length % width == 0 and length % width == 0:
            return padding_factor
        # A piece that is not made of whole rows needs a further row at each end.
        return padding_factor * (1 + 2 * width / length)

    if names[last_split] == tuple(axes) and overhead(trailing_size) <= 1.125:
        return _Plan(
            shape, axes, shape[:last_split], names[:last_split], trailing_size, starts, length
        )

    contiguous_size = trailing_size // _count_shards(names[last_split], axes)
    # Short rows are slow to move, so the widest one is taken that wastes about as little as any.
    width = min(_find_divisors(contiguous_size), key=lambda n: (round(overhead(n), 2), -n))
    leading = (*shape[:last_split], trailing_size // width)
    return _Plan(shape, axes, leading, names[: last_split + 1], width, starts, length)


def _find_divisors(number: int) -> set[int]:
    small = {n for n in range(1, math.isqrt(number) + 1) if number % n == 0}
    return small | {number // n for n in small}
