"""Communication between workers, on any number of devices."""

from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxdist.errors import Refused
from jaxdist.topology import permutations
from jaxdist.type_aliases import PyTree
from jaxdist.worker import devices, lane_permutes
from jaxdist.worker.lanes import communicate
from jaxdist.worker.scope import count, current, require_communication


def shift(tree: PyTree, by: int) -> PyTree:
    """Worker `i` receives the value of worker `i - by`, cyclically.

    Args:
      tree: this worker's arrays, any shapes and dtypes.
      by: the distance, a Python integer; may be negative.

    Returns:
      A pytree like `tree`, this worker's own. With lanes, it takes at most two device permutes, of only the
      rows that cross a device boundary.
    """

    def plain(x: jax.Array) -> jax.Array:
        return _shift_devices(x, by)

    def lanes(block: jax.Array) -> jax.Array:
        lane_count = len(block)
        device_shift, lane_shift = divmod(by % (lane_count * devices.size()), lane_count)
        if not lane_shift:
            return _shift_devices(block, device_shift)
        if devices.size() == 1:
            # XLA on CPU would fuse a concatenation with whatever uses it, and branch for every number.
            return block[(np.arange(lane_count) - by) % lane_count]

        # The last lanes wrap around, and so travel one device further than the others.
        boundary = lane_count - lane_shift
        head = _shift_devices(block[boundary:], device_shift + 1)
        tail = _shift_devices(block[:boundary], device_shift)
        return jnp.concatenate([head, tail])

    return communicate("shift", tree, plain=plain, lanes=lanes, shape=lambda x: x)


def _shift_devices(x: jax.Array, by: int) -> jax.Array:
    count = devices.size()
    return devices.permute(x, [(d - by) % count for d in range(count)])


def permute(tree: PyTree, source: Sequence[int] | np.ndarray) -> PyTree:
    """Worker `i` receives the value of worker `source[i]`.

    Args:
      tree: this worker's arrays, any shapes and dtypes.
      source: a full permutation of `0 .. count() - 1`, known while tracing.

    Returns:
      A pytree like `tree`, this worker's own. With `V` lanes, it takes at most `V` device permutes of one row
      each, and a gather on the device; cyclic shifts use `shift`, which is cheaper.

    Raises:
      Refused: `source` is not a permutation of all workers.
    """
    senders = np.asarray(source)
    require_communication("permute")
    workers = count()
    if senders.shape != (workers,) or not np.array_equal(np.sort(senders), np.arange(workers)):
        raise Refused(
            f"source={senders.tolist()} is not a permutation of 0..{workers - 1}; name every worker once, "
            "and i at position i for a worker that keeps its own value"
        )

    by = permutations.as_shift(senders)
    if by is not None:
        return shift(tree, by)

    def plain(x: jax.Array) -> jax.Array:
        return devices.permute(x, senders.tolist())

    def lanes(block: jax.Array) -> jax.Array:
        return lane_permutes.permute_rows(block, senders, devices.index(), devices.permute)

    return communicate("permute", tree, plain=plain, lanes=lanes, shape=lambda x: x)


def all_gather(tree: PyTree, *, axis: int | None = None) -> PyTree:
    """The values of all workers, stacked: leaves `[count(), ...]`, the same for every worker.

    Args:
      tree: this worker's arrays.
      axis: concatenate them along this axis, in place of a new one.
    """
    if axis is None:
        return gather(tree)

    workers = current().workers
    return communicate(
        "all_gather",
        tree,
        plain=lambda x: devices.all_gather(x, axis % x.ndim),
        lanes=lambda block: devices.all_gather(_concatenate(block, axis), axis % (block.ndim - 1)),
        shape=lambda x: _concatenate(jnp.zeros((workers, *x.shape), x.dtype), axis),
        common=True,
    )


def _concatenate(stacked: jax.Array, axis: int) -> jax.Array:
    """Stacked arrays, concatenated along one of their own axes."""
    axis %= stacked.ndim - 1
    return lax.collapse(jnp.moveaxis(stacked, 0, axis), axis, axis + 2)


def gather(tree: PyTree, name: str = "all_gather") -> PyTree:
    """`all_gather`; error messages contain `name`."""
    workers = current().workers
    return communicate(
        name,
        tree,
        plain=lambda x: devices.all_gather(x[None]),
        lanes=devices.all_gather,
        shape=lambda x: jnp.zeros((workers, *x.shape), x.dtype),
        common=True,
    )


def all_to_all(tree: PyTree) -> PyTree:
    """Every worker sends one row to every worker: row `j` of worker `i`'s result is row `i` of worker `j`.

    Args:
      tree: leaves `[count(), ...]`; row `j` is sent to worker `j`.

    Returns:
      Leaves `[count(), ...]`, this worker's own: row `j` comes from worker `j`.

    Raises:
      Refused: the size of the leading axis is not the number of workers.
    """
    return jax.tree.map(_all_to_all, tree)


def _all_to_all(x: jax.Array) -> jax.Array:
    require_communication("all_to_all")
    workers = count()
    x = jnp.asarray(x)
    if x.ndim == 0 or x.shape[0] != workers:
        raise Refused(
            f"all_to_all was given shape {x.shape}; its leading axis must have size {workers}, "
            "one row for each worker"
        )

    def lanes(block: jax.Array) -> jax.Array:
        lane_count = len(block)
        parts = block.reshape(lane_count, workers // lane_count, lane_count, *block.shape[2:])
        parts = jnp.moveaxis(parts, 1, 0)  # to device, from lane, to lane
        parts = devices.all_to_all(parts)  # from device, from lane, to lane
        return jnp.moveaxis(parts, 2, 0).reshape(block.shape)

    return communicate("all_to_all", x, plain=devices.all_to_all, lanes=lanes, shape=lambda x: x)
