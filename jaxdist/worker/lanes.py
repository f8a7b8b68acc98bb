"""Lanes: several workers on one device, each running code that is written for one worker.

Algorithms are written for *one* worker. With one worker per device, each primitive is a plain JAX
collective. With several, the workers of a device are its *lanes*, and the primitive is a `custom_vmap`
function: `vmap` over the lanes passes it the whole block `[lanes, ...]`, and its batching rule sends only the
rows that change device.

This is the only module that knows how JAX tracks which values differ between workers.
"""

from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

import jax
import jax.numpy as jnp
from jax.custom_batching import custom_vmap

from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree
from jaxdist.worker import devices
from jaxdist.worker.scope import current, require_communication


def vary(tree: PyTree) -> PyTree:
    """Marks every leaf as this worker's own value, in JAX's types of `shard_map`.

    Only `jd.as_optax` needs it, in a `shard_map` of the user that has such types: if a value that all
    workers share goes into the local state, or is returned from one branch of a conditional whose other
    branch returns a per-worker value. Elsewhere it is the identity.
    """
    return jax.tree.map(devices.vary, tree) if devices.is_typed() else tree


def is_per_worker(x: jax.Array) -> bool:
    """Whether a value being traced may differ between workers, as far as JAX can tell.

    With one worker per device it returns True, unless the types of `shard_map` show that the value is shared.
    """
    return are_per_worker([x])[0]


def are_per_worker(arrays: Sequence[jax.Array]) -> list[bool]:
    """`is_per_worker` of many arrays, by a single custom function: tracing one for each takes much longer."""
    if not current().mapped:
        typed = devices.is_typed()
        return [not typed or devices.is_varying(x) for x in arrays]

    batched = [False] * len(arrays)

    @custom_vmap
    def probe(arrays: list[jax.Array]) -> list[jax.Array]:
        return arrays

    @probe.def_vmap
    def _(_size: int, in_batched: Sequence[list[bool]], arrays: list[jax.Array]):
        batched[:] = in_batched[0]
        return arrays, in_batched[0]

    probe([*arrays])
    return batched


def communicate(
    name: str,
    tree: PyTree,
    *,
    plain: Callable[[jax.Array], jax.Array],
    lanes: Callable[[jax.Array], jax.Array],
    shape: Callable[[jax.Array], jax.Array],
    common: bool = False,
    alike: Callable[[jax.Array, int], jax.Array] | None = None,
) -> PyTree:
    """Applies a collective to each array of a pytree, whether a device has one worker or several.

    One `custom_vmap` function takes all arrays, because tracing one per array takes several times as long.

    Args:
      name: that of the collective, for error messages.
      tree: the arrays of one worker.
      plain: the collective for a device with one worker.
      lanes: the collective for a block `[lanes, ...]` with the arrays of all workers of a device.
      shape: returns any array like the result of one worker. It is traced for its shape, and never executed.
      common: whether all workers get the same result. `lanes` then returns it once, and not for each lane.
      alike: `alike(x, lane_count)` replaces `lanes` for an array that is equal in all lanes, to save copies.
    """
    scope = require_communication(name)
    leaves, structure = jax.tree.flatten(tree)
    if scope.forbidden and leaves:
        raise Refused(scope.forbidden)

    leaves = [devices.vary(jnp.asarray(x)) for x in leaves]
    if not scope.mapped:
        results = [plain(x) for x in leaves]
        return jax.tree.unflatten(
            structure, devices.mark_replicated(results) if common else results
        )

    # The worker index is a second operand, which is always batched. A custom_vmap rule is not called if no
    # operand is batched, so without it a constant would not be communicated.
    @custom_vmap
    def one_worker(leaves: list[jax.Array], _: jax.Array) -> list[jax.Array]:
        results = [shape(x) for x in leaves]
        return devices.as_invariant(results) if common else results

    @one_worker.def_vmap
    def _(axis_size: int, batched: Sequence[Any], leaves: list[jax.Array], _: jax.Array):
        batched_leaves, is_index_batched = batched
        if not is_index_batched:
            raise Refused(
                f"jaxdist.worker.{name} was called under a jax.vmap of your own; "
                "call it on the stacked arrays instead, which may have any shape"
            )

        def communicate_leaf(x: jax.Array, is_batched: bool) -> jax.Array:
            if is_batched:
                return lanes(x)
            if alike is not None:
                return alike(x, axis_size)
            return lanes(jnp.broadcast_to(x, (axis_size, *x.shape)))

        results = list(map(communicate_leaf, leaves, batched_leaves, strict=True))
        if common:
            return devices.mark_replicated(results), [False] * len(results)
        return results, [True] * len(results)

    return jax.tree.unflatten(structure, one_worker(leaves, devices.vary(scope.me)))


def together(
    alone: Callable[[PyTree, PyTree], tuple[PyTree, PyTree]],
    block: Callable[[PyTree, PyTree], tuple[PyTree, PyTree]],
    shared: PyTree,
    mine: PyTree,
) -> tuple[PyTree, PyTree]:
    """Computes a function for all workers of a device at once, without communication.

    Args:
      alone: `alone(shared, mine)` -> a result for this worker, and one for its device; used if the worker
        has a device of its own.
      block: the same for several workers on a device: leaves of `mine` and of the first result are `[lanes,
        ...]`.
      shared: arrays that are the same for all workers.
      mine: this worker's own arrays.

    Returns:
      This worker's result, and the common result of all workers of its device.
    """
    scope = current()
    if not scope.mapped:
        return alone(shared, mine)

    def broadcast_to_lanes(x: jax.Array) -> jax.Array:
        return jnp.broadcast_to(x, (scope.lanes, *x.shape))

    def call_block(local: PyTree) -> tuple[PyTree, PyTree]:
        return block(shared, jax.tree.map(broadcast_to_lanes, local))

    worker_shapes, device_shapes = jax.eval_shape(call_block, mine)

    # This body is never executed, it only determines shapes; `alone` would take longer to trace.
    @custom_vmap
    def call(_shared: PyTree, _local: PyTree, _: jax.Array) -> tuple[PyTree, PyTree]:
        zeros = cache(lambda shape, dtype: vary(jnp.zeros(shape, dtype)))
        return (
            jax.tree.map(lambda x: zeros(x.shape[1:], x.dtype), worker_shapes),
            jax.tree.map(lambda x: zeros(x.shape, x.dtype), device_shapes),
        )

    @call.def_vmap
    def _(_lanes: int, batched: Sequence[Any], shared: PyTree, local: PyTree, _: jax.Array):
        shared_batched, local_batched = batched[:2]
        if any(jax.tree.leaves(shared_batched)):
            raise Refused(
                "MeanUpdate needs a gradient_at that returns the same parameters for all workers, and it "
                "returned each worker's own: write update(grads, state, *, key, value, objective) as a plain "
                "function"
            )

        stacked = jax.tree.map(
            lambda x, is_batched: x if is_batched else broadcast_to_lanes(x), local, local_batched
        )
        per_worker, per_device = block(shared, stacked)
        out_batched = (
            jax.tree.map(lambda _: True, per_worker),
            jax.tree.map(lambda _: False, per_device),
        )
        return (per_worker, per_device), out_batched

    return call(shared, mine, devices.vary(scope.me))
