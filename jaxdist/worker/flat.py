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
    length = -(-x.size // parts)
    if not layout.is_split(x.size):
        return layout.with_length(x.ravel(), parts * length).reshape(parts, length)
    plan = _plan(x.shape, parts)
    if (source := _block_sources(x.shape, plan)) is not None:
        return _move_blocks(x, source, layout.spec_of(x.shape), layout.along(1), (parts, length))
    x = layout.with_length(x, plan.shape[0]) if x.ndim == 1 else layout.mirrored(x)
    move = layout.on_shards(plan.pieces, (plan.spec, layout.along(1)), layout.along(1))
    return layout.with_length(move(plan.view(x), plan.offsets), length, 1)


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
    parts = layout.evened(jnp.atleast_2d(flat), 1)
    plan = _plan(shape, len(parts))
    if (source := _block_sources(shape, plan)) is not None:
        return _move_blocks(
            parts, np.argsort(source), layout.along(1), layout.spec_of(shape), shape
        )

    def shard(pieces: jax.Array, offsets: jax.Array) -> jax.Array:
        # Moving and padding entries is linear, and its transpose moves them back.
        like = jax.ShapeDtypeStruct(plan.shard_shape, pieces.dtype)
        back = jax.linear_transpose(lambda x: plan.pieces(x, offsets)[None], like)
        return back(pieces[None])[
            0
        ]  # An argument itself may have the type of a user's `shard_map`.

    view = layout.on_shards(shard, layout.along(1), plan.spec)(parts, plan.offsets)
    x = view.reshape(*plan.leading, -1)[..., : plan.width].reshape(plan.shape)
    return layout.with_length(x, size) if len(shape) == 1 else layout.mirrored(x)


def to_rows(flat: jax.Array, width: int, *, fill: Any = 0) -> jax.Array:
    """Groups the first dimension into `[rows, width]`, with padding; each device has some whole rows.

    >>> to_rows(jnp.arange(1, 6), 2).tolist()
    [[1, 2], [3, 4], [5, 0]]
    """
    count = -(-len(flat) // width)
    even = count + -count % layout.device_count() if layout.is_split(flat.size) else count
    rows = layout.with_length(flat, even * width, fill=fill).reshape(even, width, *flat.shape[1:])
    return layout.with_length(rows, count)


def from_rows(rows: jax.Array, length: int) -> jax.Array:
    """The inverse of `to_rows`, for an array of this length."""
    even = layout.evened(rows) if layout.is_split(rows.size) else rows
    return layout.with_length(lax.collapse(even, 0, 2), length)


def map_rows(function: Callable[..., Any], *arrays: jax.Array) -> Any:
    """Calls a function that treats each row separately, such as a top-k, with the rows of each device."""
    count = len(arrays[0])
    if not layout.axes() or not count:
        return function(*arrays)
    mapped = layout.on_shards(function, layout.along(0), layout.along(0))
    return jax.tree.map(lambda x: layout.with_length(x, count), mapped(*map(layout.evened, arrays)))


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
        return -(-self.width // math.prod(self.axes.values()))

    @property
    def offsets(self) -> jax.Array:
        """Where each piece begins in its first row."""
        return jnp.asarray(self.starts % self.width, jnp.int32)

    @property
    def spec(self) -> PartitionSpec:
        """The layout of `view`."""
        used = jax.tree.leaves(self.names)
        return PartitionSpec(*self.names, *(None if a in used else a for a in self.axes))

    @property
    def shard_shape(self) -> tuple[int, ...]:
        """The shape of a shard of `view`."""
        return _shard_shape(
            (*self.leading, *self.axes.values(), self.columns), self.spec, self.axes
        )

    def view(self, x: jax.Array) -> jax.Array:
        """Cuts the rows into one group of columns for each device: `[*leading, *mesh, columns]`."""
        rows = x.reshape(*self.leading, self.width)
        if missing := -self.width % math.prod(self.axes.values()):
            rows = jnp.pad(rows, [*[(0, 0)] * len(self.leading), (0, missing)])
        return rows.reshape(*self.leading, *self.axes.values(), self.columns)

    def pieces(self, shard: jax.Array, offsets: jax.Array) -> jax.Array:
        """This device's pieces `[parts, length]`, from its shard of `view` and its `offsets`."""
        for dimension, names in enumerate(self.names):
            for name in reversed(names):
                group = len(self.leading) + [*self.axes].index(name)
                shard = lax.all_to_all(shard, name, group, dimension, tiled=True)
        matrix, (parts, devices) = shard.reshape(-1, self.columns), self.starts.shape
        count = -(-(int((self.starts % self.width).max()) + self.length) // self.width)
        is_even = len(matrix) == parts * devices * count and count * self.width == self.length
        is_even = is_even and self.starts[-1, -1] + self.length == len(matrix) * self.width
        if is_even:
            sent = matrix.reshape(parts, devices, count, self.columns)
        else:
            first = jnp.asarray(self.starts // self.width, jnp.int32)
            wanted = first[..., None] + jnp.arange(count, dtype=jnp.int32)[None, None]
            sent = jnp.take(matrix, wanted, axis=0, mode="fill", fill_value=0)
        rows = lax.all_to_all(sent, tuple(self.axes), 1, 3, tiled=True)[..., : self.width]
        covering = rows.reshape(parts, -1)
        if is_even:
            return covering
        return jax.vmap(lambda x, at: lax.dynamic_slice(x, at, (self.length,)))(covering, offsets)


def _count(names: tuple[str, ...], axes: dict[str, int]) -> int:
    return math.prod(axes[name] for name in names)


def _shard_shape(
    shape: tuple[int, ...], spec: PartitionSpec, axes: dict[str, int]
) -> tuple[int, ...]:
    names = layout.names_of(spec, len(shape))
    return tuple(n // _count(part, axes) for n, part in zip(shape, names, strict=True))


def _block_sources(shape: tuple[int, ...], plan: _Plan) -> np.ndarray | None:
    """For each block of the pieces, its number among the blocks of the shards; both are counted by device.

    None if the blocks are many or uneven, or if one all-to-all is enough.
    """
    names, (parts, devices) = layout.names_of(layout.spec_of(shape), len(shape)), plan.starts.shape
    is_even = parts * devices * plan.length == math.prod(shape)
    if not (is_even and any(plan.names) and tuple(plan.axes) in names):
        return None
    run = math.prod(shape[names.index(tuple(plan.axes)) :]) // devices
    block = math.gcd(run, plan.length)
    if parts * plan.length > FEW_BLOCKS * block:
        return None
    blocks = np.arange(math.prod(shape) // block)
    held, wanted = (
        blocks.reshape(-1, devices, n // block).swapaxes(0, 1).ravel() for n in (run, plan.length)
    )
    return np.argsort(held)[wanted]


def _move_blocks(
    x: jax.Array,
    source: np.ndarray,
    before: PartitionSpec,
    after: PartitionSpec,
    shape: tuple[int, ...],
) -> jax.Array:
    """Reshapes an array, and changes its layout, by a permutation of equal blocks."""
    axes, each = layout.axes(), len(source) // layout.device_count()

    def send(block: jax.Array, senders: list[int]) -> jax.Array:
        return lax.ppermute(block, tuple(axes), [(s, d) for d, s in enumerate(senders)])

    def move(shard: jax.Array, device: jax.Array) -> jax.Array:
        blocks = lane_permutes.permuted(shard.reshape(each, -1), source, device[0], send)
        return blocks.reshape(_shard_shape(shape, after, axes))

    return layout.on_shards(move, (before, layout.along(0)), after)(x, layout.device_numbers())


def _plan(shape: tuple[int, ...], parts: int) -> _Plan:
    axes, devices = layout.axes(), layout.device_count()
    part = -(-math.prod(shape) // parts)
    length = -(-part // devices)
    starts = np.arange(parts)[:, None] * part + np.arange(devices) * length
    if len(shape) == 1:  # Padding gives the shards of any vector a width that the devices divide.
        shape, names = (shape[0] + -shape[0] % devices**2,), [tuple(axes)]
    else:
        names = layout.names_of(layout.spec_of(shape), len(shape))
    last = max((d for d, of in enumerate(names) if of), default=0)
    rest = math.prod(shape[last:])

    def waste(width: int) -> float:
        """The entries that are sent for each one that is needed."""
        is_aligned = part % width == length % width == 0
        return (1 + -width % devices / width) * (1 if is_aligned else 1 + 2 * width / length)

    if names[last] == tuple(axes) and waste(rest) <= 1.125:
        return _Plan(shape, axes, shape[:last], names[:last], rest, starts, length)
    run = rest // _count(names[last], axes)  # the entries of a shard that are contiguous
    small = [n for n in range(1, math.isqrt(run) + 1) if run % n == 0]
    # Short rows are slow to move, so the widest one is taken that wastes about as little as any.
    width = min({*small, *(run // n for n in small)}, key=lambda n: (round(waste(n), 2), -n))
    leading = (*shape[:last], rest // width)
    return _Plan(shape, axes, leading, names[: last + 1], width, starts, length)
