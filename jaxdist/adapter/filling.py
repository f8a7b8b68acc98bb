"""Puts stored arrays into a model, by their paths."""

from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jax.sharding import Mesh, NamedSharding

from jaxdist.adapter import views
from jaxdist.adapter.annotations import restrict_spec
from jaxdist.adapter.leaves import Name, format_path, to_name
from jaxdist.adapter.split_model import SplitModel, list_entries
from jaxdist.adapter.structure import Entry, Role, Structure, flatten
from jaxdist.errors import Refused
from jaxdist.utils import keys


def fill_model(
    like: Any, stored: Mapping[Name, Any], *, ties: Sequence[Sequence[Name]] = ()
) -> Any:
    """A new model of the type of `like`, with the stored arrays.

    Only frozen random keys are stored. The others are those of `like`, or new ones if it has only shapes.

    Args:
      like: a model, split or not, with arrays or their shapes.
      stored: the arrays by their paths in the model, or in the pytree that the engine makes of it.
      ties: the result of `list_ties` for the stored model. `like` need not have these ties.

    Raises:
      Refused: an array is missing, is left over, or has another shape or dtype.

    >>> fill_model([np.zeros(1), {"b": np.zeros(2)}], {("1", "b"): np.ones(2), ("0",): np.ones(1)})
    [array([1.]), {'b': array([1., 1.])}]
    """
    stored_arrays = match_arrays(like, stored, ties=ties)
    arrays = []
    for array, (entry, template) in zip(stored_arrays, list_entries(like), strict=True):
        if _is_key(template):
            arrays.append(array)
        else:
            arrays.append(_shard_like(array, template, entry))
    return _get_structure(like).merge(arrays)


def match_arrays(
    like: Any,
    stored: Mapping[Name, Any],
    *,
    ties: Sequence[Sequence[Name]] = (),
    model_name: str = "like",
) -> list[Any]:
    """The stored arrays in the order of a model's own, on the devices that have them; see `fill_model`.

    Args:
      model_name: the name of `like` in an error.
    """
    pairs = list_entries(like)
    entries = [entry for entry, _ in pairs]
    aliases = {
        to_name(other): stored[to_name(first)] for first, other in ties if to_name(first) in stored
    }
    available = {**aliases, **stored}
    names = _choose_stored_names(_get_structure(like), entries, available)

    arrays = []
    for index, (entry, template) in enumerate(pairs):
        name = names[index]
        path = format_path(entry.path)
        if name in available:
            arrays.append(_convert_stored_array(available[name], template, path, model_name))
        elif _is_key(template):
            is_concrete = isinstance(template, jax.Array) and not isinstance(template, Tracer)
            arrays.append(template if is_concrete else make_key(template, index))
        else:
            other_paths = [format_path(other) for other in available if other not in names]
            hint = f"; it has {', '.join(other_paths[:3])} instead" if other_paths else ""
            raise Refused(
                f"{model_name} has the array {path!r}, which the stored model lacks{hint}"
            )

    model_names = {to_name(path) for entry in entries for path in entry.paths}
    unused_names = stored.keys() - set(names) - model_names
    if unused_names:
        path = format_path(min(unused_names))
        raise Refused(f"the stored model has the array {path!r}, which {model_name} lacks")
    _check_ties(entries, names, available, model_name)
    return arrays


def _get_structure(model: Any) -> Structure:
    return model.layout.structure if isinstance(model, SplitModel) else flatten(model).structure


def _is_key(x: Any) -> bool:
    return hasattr(x, "dtype") and keys.is_key(x)


def _choose_stored_names(
    structure: Structure, entries: Sequence[Entry], stored: Mapping[Name, object]
) -> list[Name]:
    """The names under which the arrays of a model are stored, in the naming that matches most of them."""
    model_names = []
    for entry in entries:
        name = to_name(entry.path)
        # A stored name may omit a final "value", which is also the name of a box's field.
        if name[-1:] == ("value",) and name not in stored:
            name = name[:-1]
        model_names.append(name)

    namings = [model_names]
    if structure.is_module:
        namings.append(views.name_module_arrays(entries))
    return max(namings, key=lambda names: len(stored.keys() & names))


def _check_ties(
    entries: Sequence[Entry], names: Sequence[Name], stored: Mapping[Name, Any], model_name: str
) -> None:
    """Rejects tied arrays whose stored values differ."""
    for entry, name in zip(entries, names, strict=True):
        for other in map(to_name, entry.paths[1:]):
            if other in stored and not _are_equal(stored[other], stored[name]):
                raise Refused(
                    f"{model_name} ties {format_path(entry.path)!r} to {format_path(other)!r}, which differ "
                    f"in the stored model"
                )


def _are_equal(x: Any, y: Any) -> bool:
    """Unlike `np.array_equal`, this leaves sharded arrays on their devices."""
    return np.shape(x) == np.shape(y) and bool(np.all(x == y))


def _convert_stored_array(array: Any, template: Any, path: str, model_name: str) -> Any:
    """Checks the type of a stored array, and wraps it if it is the data of a random key."""
    if _is_key(template) and not keys.is_key(array):
        _check_type(array, jax.eval_shape(jax.random.key_data, template), path, model_name)
        return keys.wrapped_like(template, array)
    _check_type(array, template, path, model_name)
    return array


def _check_type(array: object, template: object, path: str, model_name: str) -> None:
    stored_type = _format_type(array)
    model_type = _format_type(template)
    if stored_type != model_type:
        raise Refused(
            f"the array {path!r} is {stored_type} in the stored model and {model_type} in {model_name}"
        )


def _shard_like(x: Any, like: Any, entry: Entry) -> Any:
    """Shards an array like `like`. If that is only a shape, uses its annotation on the current mesh."""
    sharding = None if isinstance(like, Tracer) else getattr(like, "sharding", None)
    if not (isinstance(sharding, NamedSharding) and isinstance(sharding.mesh, Mesh)):
        mesh = jax.sharding.get_mesh()
        if mesh.empty:
            return x
        spec = getattr(sharding, "spec", ()) if entry.spec is None else entry.spec
        sharding = NamedSharding(mesh, restrict_spec(spec, mesh.axis_names))
    host_array = np.asarray(x)
    return jax.make_array_from_callback(host_array.shape, sharding, host_array.__getitem__)


def unwrap_frozen_keys(params: Any) -> Any:
    """Replaces the frozen keys of a split model by their data, which are stored like any other array."""
    if not isinstance(params, SplitModel):
        return params

    def unwrap_if_frozen_key(entry: Entry, x: Any) -> Any:
        if entry.role != Role.FROZEN or entry.is_stream or not keys.is_key(x):
            return x
        if isinstance(x, jax.Array):
            return jax.random.key_data(x)
        return jax.eval_shape(jax.random.key_data, x)

    return params.layout.build(
        [*map(unwrap_if_frozen_key, params.layout.entries, params.arrays, strict=True)]
    )


def list_ties(params: Any) -> list[list[Name]]:
    """The ties of a split model, as pairs of an array's stored name and another path of the same array."""
    if not isinstance(params, SplitModel):
        return []

    entries = params.layout.entries
    if params.layout.structure.is_module:
        names = views.name_module_arrays(entries)
        prefix_length = 1  # These names begin with `PARAMS` or `VARIABLES`.
    else:
        names = [to_name(entry.path) for entry in entries]
        prefix_length = 0

    ties = []
    for name, entry in zip(names, entries, strict=True):
        for path in entry.paths[1:]:
            ties.append([name, name[:prefix_length] + to_name(path)])
    return ties


def _format_type(x: Any) -> str:
    dtype = x.dtype if hasattr(x, "dtype") else jnp.result_type(x)
    return f"{jax.dtypes.canonicalize_dtype(dtype, allow_extended_dtype=True)}{[*np.shape(x)]}"


def make_key(like: Any, seed: int) -> jax.Array:
    """New random keys with the shape and dtype of `like`."""
    key = jax.random.key(seed, dtype=like.dtype)
    return jax.random.split(key, like.shape) if like.shape else key
