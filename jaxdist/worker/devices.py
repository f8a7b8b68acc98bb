"""Collectives between the devices of the worker axis; on a single device they are the identity.

If a result is the same on all devices, `mark_replicated` marks it as such in JAX's types.

If a worker has several devices, XLA partitions sums and permutes over them. For any other collective it
gathers the operand first, so those are called shard by shard.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax
from jax import lax

from jaxdist.jaxprs import jaxpr_as_fun
from jaxdist.jaxprs.traversal import call_traced
from jaxdist.worker.layout import send_in_shares, shard_by_shard
from jaxdist.worker.scope import current, in_scope


def size() -> int:
    """The number of devices along the worker axis, as a Python integer."""
    return lax.axis_size(current().axis)


def is_single() -> bool:
    """Whether all workers share one device; False outside a worker axis."""
    return in_scope() and size() == 1


def index() -> jax.Array:
    """The position of this device along the worker axis."""
    return lax.axis_index(current().axis)


def is_typed() -> bool:
    """Whether JAX tracks which values vary over devices (`check_vma`), as in a user's own `shard_map`.

    jaxdist's own `shard_map` switches that off. With it, JAX rejects a scan that starts from a constant and
    continues with a worker's own values, and so most recurrent models.
    """
    return current().me is None and in_scope() and is_varying(index())


def is_varying(x: jax.Array) -> bool:
    """Whether the type of a value is varying over the worker axis."""
    return current().axis in jax.typeof(x).manual_axis_type.varying


def vary(x: Any) -> jax.Array:
    """Marks a value as one that may differ between devices."""
    if current().me is not None or is_varying(x):
        return x
    return lax.pcast(x, current().axis, to="varying")


def call_untyped(function: Callable[..., Any], args: Any) -> Any:
    """Calls a function that does not communicate with arguments whose types are not varying."""
    shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), args)
    # JAX does not compare the types inside a jitted call with those outside.
    program, result = jax.make_jaxpr(jax.jit(function), return_shape=True)(*shapes)
    outputs = call_traced(program, result, jax.tree.map(vary, args))
    return jax.tree.map(vary, outputs)


def mark_replicated(arrays: Sequence[jax.Array]) -> list[jax.Array]:
    """Marks the results of collectives as values that are the same on all devices: the opposite of `vary`.

    A collective between devices does so itself. On a single device none runs, because XLA on CPU would copy
    its operand.
    """
    return as_invariant(arrays) if size() == 1 else [*arrays]


def as_invariant(arrays: Sequence[jax.Array]) -> list[jax.Array]:
    """Casts values to the type that is invariant over devices, without checking that they are.

    JAX does not compare the types inside a jitted call with those outside, so the identity as such a call is
    free. One call for all arrays takes less time to trace than one for each.
    """
    if current().me is not None:
        return [*arrays]
    shapes = [jax.ShapeDtypeStruct(x.shape, x.dtype) for x in arrays]
    return jaxpr_as_fun(jax.make_jaxpr(_identity)(shapes))(*arrays)


@jax.jit
def _identity(arrays: list[jax.Array]) -> list[jax.Array]:
    return arrays


def permute(x: jax.Array, senders: Sequence[int]) -> jax.Array:
    """Device `d` receives the value of device `senders[d]`."""
    if list(senders) == list(range(len(senders))):
        return x

    pairs = [(int(sender), receiver) for receiver, sender in enumerate(senders)]
    return send_in_shares(partial(lax.ppermute, axis_name=current().axis, perm=pairs), x)


def all_gather(block: jax.Array, axis: int = 0) -> jax.Array:
    """The blocks of all devices, concatenated along an axis: the same on every device."""
    if size() == 1:
        return block
    kind = "invarying" if is_typed() else "varying"
    gather = partial(lax.all_gather, axis_name=current().axis, axis=axis, to=kind, tiled=True)
    return shard_by_shard(gather, block, whole=axis)


def all_to_all(x: jax.Array) -> jax.Array:
    """Device `d` gets the `d`-th part of the leading axis of every device, concatenated."""
    if size() == 1:
        return x
    return shard_by_shard(lambda x: lax.all_to_all(x, current().axis, 0, 0, tiled=True), x, whole=0)


def sum(x: jax.Array) -> jax.Array:
    """The sum over all devices, the same on every device."""
    if size() == 1:
        return x

    psum = partial(lax.psum, axis_name=current().axis)
    if x.dtype.itemsize < 4:
        # XLA on CPU aborts at a sum in half precision that it has to partition itself.
        return shard_by_shard(psum, x)
    return send_in_shares(psum, x)


def sum_among(x: jax.Array, count: int) -> jax.Array:
    """The sum over this device's group; the first `count` devices are one, then the next, and so on."""
    if count == 1:
        return x
    groups = [[*range(first, first + count)] for first in range(0, size(), count)]
    return send_in_shares(partial(lax.psum, axis_name=current().axis, axis_index_groups=groups), x)


def reduce_scatter(x: jax.Array, axis: int) -> jax.Array:
    """The sum over all devices, of which device `d` gets the `d`-th part of an axis."""
    if size() == 1:
        return x
    scatter = partial(
        lax.psum_scatter, axis_name=current().axis, scatter_dimension=axis, tiled=True
    )
    return shard_by_shard(scatter, x, whole=axis)


def vary_alike(*arrays: jax.Array) -> list[jax.Array]:
    """Lets arrays vary along the same axes of a `shard_map`, as custom derivatives and carries require."""
    own_axes = [jax.typeof(x).manual_axis_type.varying for x in arrays]
    all_axes = frozenset().union(*own_axes)
    return [
        lax.pcast(x, tuple(sorted(all_axes - axes)), to="varying") if all_axes - axes else x
        for x, axes in zip(arrays, own_axes, strict=True)
    ]
