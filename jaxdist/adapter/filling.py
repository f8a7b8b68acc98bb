"""Puts stored arrays into a model, by their paths."""

from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jax.sharding import Mesh, NamedSharding

from jaxdist.adapter import views
from jaxdist.adapter.annotations import restricted
from jaxdist.adapter.leaves import Name, name_of, text_of
from jaxdist.adapter.split_model import SplitModel, entries_of
from jaxdist.adapter.structure import Entry, Role, Structure, flatten
from jaxdist.errors import Refused
from jaxdist.utils import keys


def filled(like: Any, stored: Mapping[Name, Any], *, ties: Sequence[Sequence[Name]] = ()) -> Any:
    """A new model of the type of `like`, with the stored arrays.

    Only frozen random keys are stored. The others are those of `like`, or new ones if it has only shapes.

    Args:
      like: a model, split or not, with arrays or their shapes.
      stored: the arrays by their paths in the model, or in the pytree that the engine makes of it.
      ties: the `ties_of` the stored model, which `like` need not have.

    Raises:
      Refused: an array is missing, is left over, or has another shape or dtype.

    >>> filled([np.zeros(1), {"b": np.zeros(2)}], {("1", "b"): np.ones(2), ("0",): np.ones(1)})
    [array([1.]), {'b': array([1., 1.])}]
    """
    pairs = zip(arrays_for(like, stored, ties=ties), entries_of(like), strict=True)
    return _structure(like).merge(
        [x if _is_key(old) else _sharded_like(x, old, entry) for x, (entry, old) in pairs]
    )


def arrays_for(
    like: Any,
    stored: Mapping[Name, Any],
    *,
    ties: Sequence[Sequence[Name]] = (),
    called: str = "like",
    needs_keys: bool = False,
) -> list[Any]:
    """The stored arrays in the order of a model's own, on the devices that have them; see `filled`.

    Args:
      called: the name of `like` in an error.
      needs_keys: whether a random key that is not stored is an error.
    """
    pairs = entries_of(like)
    entries, wanted = [entry for entry, _ in pairs], [x for _, x in pairs]
    aliases = {
        name_of(other): stored[name_of(first)] for first, other in ties if name_of(first) in stored
    }
    unused, stored = stored.keys(), {**aliases, **stored}
    names = max(
        _namings(_structure(like), entries, stored), key=lambda x: len({*x} & stored.keys())
    )
    arrays = []
    for i, (entry, name, x) in enumerate(zip(entries, names, wanted, strict=True)):
        is_key, path = _is_key(x), text_of(entry.path)
        if name in stored and is_key and not keys.is_key(stored[name]):
            data = _checked(stored[name], jax.eval_shape(jax.random.key_data, x), path, called)
            arrays.append(keys.wrapped_like(x, data))
        elif name in stored:
            arrays.append(_checked(stored[name], x, path, called))
        elif is_key and not needs_keys:
            arrays.append(
                x if isinstance(x, jax.Array) and not isinstance(x, Tracer) else new_key(x, i)
            )
        else:
            others = [text_of(x) for x in stored if x not in {*names}]
            instead = f"; it has {', '.join(others[:3])} instead" if others else ""
            raise Refused(f"{called} has the array {path!r}, which the stored model lacks{instead}")
    tied = {name_of(path) for entry in entries for path in entry.paths}
    if left := sorted(unused - {*names} - tied):
        raise Refused(f"the stored model has the array {text_of(left[0])!r}, which {called} lacks")
    _check_ties(entries, names, stored, called)
    return arrays


def _structure(model: Any) -> Structure:
    return model.layout.structure if isinstance(model, SplitModel) else flatten(model).structure


def _is_key(x: Any) -> bool:
    return hasattr(x, "dtype") and keys.is_key(x)


def _namings(
    structure: Structure, entries: Sequence[Entry], stored: Mapping[Name, Any]
) -> list[list[Name]]:
    """The alternative lists of names under which the arrays of a model may be stored."""

    def plain(entry: Entry) -> Name:
        name = name_of(entry.path)
        # A stored name may omit a final "value", which is also the name of a box's field.
        return name[:-1] if name[-1:] == ("value",) and name not in stored else name

    return [[*map(plain, entries)], *([views.module_names(entries)] if structure.is_module else [])]


def _check_ties(
    entries: Sequence[Entry], names: Sequence[Name], stored: Mapping[Name, Any], called: str
) -> None:
    """Rejects tied arrays whose stored values differ."""
    for entry, name in zip(entries, names, strict=True):
        for other in map(name_of, entry.paths[1:]):
            if other in stored and not _are_equal(stored[other], stored[name]):
                raise Refused(
                    f"{called} ties {text_of(entry.path)!r} to {text_of(other)!r}, which differ in the "
                    "stored model"
                )


def _are_equal(x: Any, y: Any) -> bool:
    """Unlike `np.array_equal`, this leaves sharded arrays on their devices."""
    return np.shape(x) == np.shape(y) and bool(np.all(x == y))


def _checked(x: Any, like: Any, path: str, called: str) -> Any:
    has, wants = _type_text(x), _type_text(like)
    if has != wants:
        raise Refused(f"the array {path!r} is {has} in the stored model and {wants} in {called}")
    return x


def _sharded_like(x: Any, like: Any, entry: Entry) -> Any:
    """Shards an array like `like`. If that is only a shape, uses its annotation on the current mesh."""
    where = None if isinstance(like, Tracer) else getattr(like, "sharding", None)
    if not (isinstance(where, NamedSharding) and isinstance(where.mesh, Mesh)):
        mesh = jax.sharding.get_mesh()
        if mesh.empty:
            return x
        spec = getattr(where, "spec", ()) if entry.spec is None else entry.spec
        where = NamedSharding(mesh, restricted(spec, mesh.axis_names))
    on_host = np.asarray(x)
    return jax.make_array_from_callback(on_host.shape, where, on_host.__getitem__)


def with_frozen_key_data(params: Any) -> Any:
    """Replaces the frozen keys of a split model by their data, which are stored like any other array."""
    if not isinstance(params, SplitModel):
        return params

    def stored(entry: Entry, x: Any) -> Any:
        if entry.role != Role.FROZEN or entry.is_stream or not keys.is_key(x):
            return x
        return (
            jax.random.key_data(x)
            if isinstance(x, jax.Array)
            else jax.eval_shape(jax.random.key_data, x)
        )

    return params.layout.of([*map(stored, params.layout.entries, params.arrays)])


def ties_of(params: Any) -> list[list[Name]]:
    """The ties of a split model, as pairs of an array's stored name and another path of the same array."""
    if not isinstance(params, SplitModel):
        return []
    entries, is_module = params.layout.entries, params.layout.structure.is_module
    names = views.module_names(entries) if is_module else [name_of(x.path) for x in entries]
    return [
        [name, (*name[:is_module], *name_of(path))]
        for name, entry in zip(names, entries, strict=True)
        for path in entry.paths[1:]
    ]


def _type_text(x: Any) -> str:
    dtype = x.dtype if hasattr(x, "dtype") else jnp.result_type(x)
    return f"{jax.dtypes.canonicalize_dtype(dtype, allow_extended_dtype=True)}{[*np.shape(x)]}"


def new_key(like: Any, number: int) -> jax.Array:
    """New random keys with the shape and dtype of `like`."""
    key = jax.random.key(number, dtype=like.dtype)
    return jax.random.split(key, like.shape) if like.shape else key
