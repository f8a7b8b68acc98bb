"""Collects the mutable arrays that a loss has returned, or has changed in place."""

from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist.adapter import nnx_modules
from jaxdist.adapter.leaves import Leaf, format_path, is_instance, is_module, list_leaves
from jaxdist.adapter.split_model import Layout
from jaxdist.errors import Refused
from jaxdist.utils.keys import is_key


def by_path(aux: Mapping[Any, Any]) -> dict[str, Any]:
    """The leaves of aux by their paths."""
    return {
        format_path((key, *leaf.path)): leaf.value for key in aux for leaf in list_leaves(aux[key])
    }


def is_update(layout: Layout, key: Any, value: Any) -> bool:
    """Whether an item of aux holds mutable arrays rather than a metric."""
    if str(key).split("/")[0] in layout.returned:
        return True
    optional = {format_path(x.path) for x in layout.entries if x.is_optional and x.module is None}
    return bool(optional and optional & by_path({key: value}).keys())


def find_nnx_holders(model: Any) -> list[Leaf]:
    """The NNX modules of a model and the variables outside of them, which a loss can change in place."""

    def is_holder(x: Any) -> bool:
        return is_module(x) or is_instance(x, "flax.nnx", "Variable")

    return [leaf for leaf in list_leaves(model, is_holder) if is_holder(leaf.value)]


def _read_holders(layout: Layout, holders: list[Leaf]) -> dict[str, Any]:
    """The arrays that the NNX holders of a model have now, by path."""
    in_place = by_path({format_path(x.path): x.value for x in holders if not is_module(x.value)})
    if any(layout.entries[i].module is not None for i in layout.mutable.indices):
        places = layout.structure.modules
        for leaf in nnx_modules.list_arrays([x.value for x in holders if is_module(x.value)]):
            in_place[format_path((*places[leaf.path[0]], *leaf.path[1:]))] = leaf.value
    return in_place


def collect_updates(
    loss: str, layout: Layout, arrays: list[Any], updates: Mapping[Any, Any], holders: list[Leaf]
) -> dict[int, jax.Array]:
    """The mutable arrays after the loss: from aux, or from the NNX module or variable that holds them.

    A key that the loss carries is returned as its data. The streams of `nnx.Rngs` and the constants of
    modules stay as they are, and are left out.

    Raises:
      Refused: an array is missing, unknown, or has another shape.
    """
    returned = by_path(updates)
    in_place = _read_holders(layout, holders)

    model_paths = {format_path(path) for entry in layout.entries for path in entry.paths}
    model_paths |= {format_path(slot.path) for slot in layout.structure.slots}
    unknown = sorted(returned.keys() - model_paths)
    if unknown:
        raise Refused(
            f"{loss} returns {unknown[0]!r} among the updates of mutable arrays, but the model has no such "
            "array; return the arrays that it was given, and metrics under other names"
        )

    updated = {}
    for i in layout.mutable.indices:
        entry = layout.entries[i]
        old = arrays[i]
        paths = [format_path(path) for path in entry.paths]
        in_module = entry.module is not None

        new = [returned[x] for x in paths if x in returned]
        new += [
            in_place[x] for x in paths if x in in_place and (in_module or in_place[x] is not old)
        ]
        if not new and not entry.is_optional:
            raise Refused(_describe_missing(loss, entry.path, updates, in_module=in_module))

        # A mean of equal numbers may round or overflow.
        if (not new or new[0] is old) and entry.may_be_constant and not is_key(old):
            continue
        value = check_updated_array(loss, paths[0], old, new[0] if new else old)
        if not (entry.is_stream and is_key(old)):
            updated[i] = value
    return updated


def check_updated_array(function: str, path: str, old: jax.Array, new: Any) -> jax.Array:
    """A new value of a mutable array, or the data of a new key.

    Raises:
      Refused: it has another shape, the old dtype cannot hold it, or only one of the two is a key.
    """
    new = jnp.asarray(new)
    if new.shape != old.shape or is_key(new) != is_key(old):
        raise Refused(
            f"{function} updates {path!r} to {new.dtype}{[*new.shape]}: expected {old.dtype}{[*old.shape]}, "
            "as it was given"
        )
    if is_key(old):
        return jax.random.key_data(new)

    with jax.numpy_dtype_promotion("standard"):
        wide = jnp.result_type(old.dtype, new)
    # With 64-bit types enabled, a NumPy constant widens any result. A sum makes an unsigned counter signed.
    is_same_kind = wide.kind == old.dtype.kind or {wide.kind, old.dtype.kind} == {"i", "u"}
    if wide != old.dtype and not (is_same_kind and old.dtype.itemsize >= 4):
        raise Refused(
            f"{function} updates {path!r} to {new.dtype}, but it began as {old.dtype}, to which every update "
            f"would be cut; begin with jnp.asarray(value, jnp.{wide}), or cast the update yourself"
        )
    return new


def _describe_missing(
    loss: str, path: tuple[Any, ...], updates: Mapping[Any, Any], *, in_module: bool
) -> str:
    if in_module:
        return (
            f"{loss} removes the variable {format_path(path)!r} of its module: expected those that it was "
            "given; keep the variable"
        )
    first = str(path[0])
    name = format_path(path) if first in map(str, updates) else first
    return (
        f"{loss} does not return {name!r}, which is mutable: its updates would be lost; write "
        f"return loss, {{{first!r}: updates[{first!r}]}}, with the updates that the model returns"
    )
