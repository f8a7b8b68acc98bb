"""Runs the user's `after_update`, which sets target networks and teachers from the updated weights."""

from collections.abc import Callable, Collection, Mapping
from functools import partial
from itertools import compress
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jaxdist import worker
from jaxdist.adapter import manual_axes
from jaxdist.adapter.leaves import format_path
from jaxdist.adapter.module_attributes import find_modules, list_attributes
from jaxdist.adapter.split_model import Layout, SplitModel, merge
from jaxdist.adapter.structure import Role, flatten
from jaxdist.algorithms.base import Algorithm, State
from jaxdist.algorithms.features import partition
from jaxdist.algorithms.features.statistics import cast_like
from jaxdist.errors import Refused
from jaxdist.execution.loss import state_updates
from jaxdist.execution.loss.model_calls import Inputs, Weights
from jaxdist.execution.loss.signatures import bind_step
from jaxdist.jaxprs.traversal import propagate
from jaxdist.type_aliases import Params
from jaxdist.utils.keys import is_key, wrapped_like
from jaxdist.worker.sequential_vmap import isolate


def compute_changes(
    function: Callable[..., Any] | None,
    algorithm: Algorithm,
    new: State,
    updated: Mapping[int, Any],
    active: jax.Array | None,
) -> Mapping[int, Any]:
    """The mutable arrays that the function changes, after the loss has `updated` some.

    It also runs in a skipped step and on a waiting worker, which would otherwise miss a periodic copy.

    Args:
      function: the user's function, or None.
      algorithm: has made the state.
      new: the state after its update.
      updated: as for `statistics.with_updated`.
      active: whether this worker took part. None means all did.
    """
    if function is None:
        return {}

    mutable = new.shared.layout.mutable.arrays(partition.read_mutable_tree(new))
    for i, x in updated.items():
        convert = wrapped_like if is_key(mutable[i]) else cast_like
        value = convert(mutable[i], x)
        if active is not None:
            value = optax.tree.where(active, value, mutable[i])
        mutable[i] = value

    model = partition.assemble_model(new, algorithm.gradient_at(new), mutable)
    return isolate(partial(_collect_changes, function))(model, new.step)


def find_teachers(
    function: Callable[..., Any] | None, weights: Weights, inputs: Inputs
) -> list[int]:
    """The indices of the mutable arrays that the function computes from trained weights of their shape."""
    layout = inputs.layout
    if function is None or layout is None:
        return []

    def apply_function(weights: Weights, mutable: Any) -> dict[int, jax.Array]:
        return _collect_changes(function, layout.join(*weights, mutable), jnp.int32(0))

    program, result = jax.make_jaxpr(apply_function, return_shape=True)(weights, inputs.mutable)
    trained = jax.tree.leaves(weights.trained)
    is_trained = [i < len(trained) for i in range(len(program.in_avals))]
    is_derived = propagate(program, is_trained, lambda _, operands: any(operands), empty=False)
    derived = compress(sorted(result), is_derived)

    shapes = {x.shape for x in trained}
    return [i for i in derived if result[i].shape in shapes and not layout.entries[i].is_state]


def check(
    function: Callable[..., Any] | None,
    params: Params,
    updated: Collection[int],
    *,
    is_private: bool,
) -> None:
    """Rejects a function whose result cannot be applied; `updated` are the arrays that the loss changes."""
    if function is None:
        return
    if is_private:
        raise Refused(
            "after_update and jd.privacy cannot be combined: a copy of a client's weights would reach the "
            "readout without noise; leave out one of them"
        )

    changed = {}
    if isinstance(params, SplitModel) and params.layout.mutable.indices:
        step = jax.ShapeDtypeStruct((), jnp.int32)
        changed = jax.eval_shape(partial(_collect_changes, function), params, step)
    if not changed:
        raise Refused(
            "after_update changes no mutable array: expected it to return the model with new values for "
            "some; name them, as in mutable='target'. A mutable array gets no gradient, so to clip or "
            "project a trained weight, chain that to the optimizer; see docs/training/several_networks.md"
        )

    # A target network has constants too, so it is enough that something in the same subtree changes.
    layout = params.layout
    changing = {_name_subtree(layout, i) for i in (*changed, *updated)}
    for i, entry in enumerate(layout.entries):
        is_named = entry.is_optional and not entry.is_state
        if is_named and _name_subtree(layout, i) not in changing:
            raise Refused(
                f"{format_path(entry.path)!r} is mutable, but neither the loss nor after_update changes it; "
                "return its update in aux under that path, or name it in frozen="
            )


def _name_subtree(layout: Layout, index: int) -> str:
    """The path in `mutable=` that has selected an array, or else the first part of its own path."""
    path = format_path(layout.entries[index].path)
    names = [name for name in layout.named if f"{path}/".startswith(f"{name}/")]
    return max(names, key=len, default=path.partition("/")[0])


def _collect_changes(
    function: Callable[..., Any], params: SplitModel, step: jax.Array
) -> dict[int, jax.Array]:
    """The arrays that the function changes, by their index in the model."""
    model = merge(params)
    entries = params.layout.entries
    before = list_attributes(find_modules(model))
    # A jitted function would return new objects also for the arrays that it leaves alone.
    with worker.forbid_communication(), manual_axes.patch_libraries(), jax.disable_jit():
        result = bind_step(function, step)(model)
    if result is None:  # The function has changed a module in place.
        result = model

    arrays = {format_path(leaf.path): leaf.value for leaf in flatten(result).leaves}
    other = arrays.keys() ^ {format_path(entry.path) for entry in entries}
    if other:
        raise Refused(
            f"the result of after_update and the model differ at {min(other)!r}: expected the whole model; "
            "write return {**model, 'target': target}"
        )

    lost = [
        path for path, x in list_attributes(find_modules(model)).items() if before.get(path, x) != x
    ]
    if lost:
        raise Refused(
            f"after_update sets {lost[0]!r}, a Python number, which the next step would not see; make it an "
            "nnx.Variable(jnp.float32(...))"
        )

    changed = {}
    for i, (entry, old) in enumerate(zip(entries, params.arrays, strict=True)):
        path = format_path(entry.path)
        if arrays[path] is old or entry.is_stream:
            continue
        if entry.role != Role.MUTABLE:
            raise Refused(
                f"after_update changes {path!r}, which is {entry.role.value}: expected only mutable arrays "
                "to change. To clip or project a weight, chain that to the optimizer, as "
                "docs/training/several_networks.md shows. Only if no gradient is to train it, as in a target "
                f"network, write mutable={path!r}"
            )
        changed[i] = state_updates.check_updated_array("after_update", path, old, arrays[path])
    return changed
