"""`jd.select`: optax masks and label functions from the selectors that `frozen=` takes."""

from collections.abc import Callable, Mapping
from typing import Any

import jax

from jaxdist.adapter import selectors
from jaxdist.adapter.abstract import abstract_model
from jaxdist.adapter.leaves import Name, format_path, list_leaves, to_name
from jaxdist.adapter.selectors import PARAMS, Selector
from jaxdist.adapter.structure import Flat, flatten
from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree


def select(
    model: Any, selector: Selector = None, /, **labels: Selector
) -> Callable[[PyTree], PyTree]:
    """Makes an optax mask or label function that picks arrays of a model by their paths or types.

    The function picks the same arrays in whatever pytree the optimizer gets, which depends on what else the
    model contains and on what is frozen or personal.

    Args:
      model: the model, its shapes, or a function that makes it from no argument or from a key, such as
        `Task.init`. A function is only traced.
      selector: the arrays for which the mask is true, as for `frozen=` of `jd.execute`: a path, a glob, an
        NNX filter, a predicate, a tree of booleans, or a list of these.
      **labels: instead of `selector`, the arrays of each label for `optax.partition`. The first label that
        matches an array counts, and `...` matches all arrays.

    Returns:
      A function from parameters to a pytree of booleans, or of labels.

    Raises:
      Refused: a selector matches nothing, a label gets no array, or a trained array has no label.

    Example:
      >>> import jax.numpy as jnp, optax, jaxdist as jd
      >>> params = {"dense": {"kernel": jnp.ones((3, 2)), "bias": jnp.zeros(2)}}
      >>> decayed = jd.select(params, "**/kernel")
      >>> decayed(params)
      {'dense': {'bias': False, 'kernel': True}}
      >>> optimizer = optax.adamw(0.001, mask=decayed)
      >>> labels = jd.select(params, muon="**/kernel", adam=...)
      >>> labels(params)
      {'dense': {'bias': 'adam', 'kernel': 'muon'}}
    """
    if (selector is None) == (not labels):
        raise Refused(
            "jd.select needs either a selector or labels; write jd.select(model, '**/kernel') for a mask, "
            "or jd.select(model, muon='**/kernel', adam=...) for labels"
        )

    flat = flatten(abstract_model(model))
    values: dict[int, str | bool] = {}
    if labels:
        for label, label_selector in labels.items():
            matches = _select_indices(label, label_selector, flat)
            if matches and matches <= values.keys() and label_selector is not ...:
                raise Refused(
                    f"no array gets the label {label!r}, because the first label that matches counts; write "
                    f"it before {values[min(matches)]!r}, or leave it out"
                )
            for index in matches:
                values.setdefault(index, label)
    else:
        matches = _select_indices("selector", selector, flat)
        values = {i: i in matches for i in range(len(flat.entries))}
    indices = {to_name(path): i for i, entry in enumerate(flat.entries) for path in entry.paths}

    # The names of these two functions are in the digest of a user's callback that refers to the result.
    def value_of(name: Name, array: object) -> str | bool:
        # The optimizer gets an empty placeholder if all arrays are personal.
        if name not in indices and getattr(array, "size", 1) == 0:
            return next(iter(labels), False)
        if name not in indices:
            raise Refused(
                f"the optimizer got the array {format_path(name)!r}, which the model of jd.select does not "
                "have; give jd.select the model that is trained"
            )
        if indices[name] not in values:
            raise Refused(
                f"the array {format_path(name)!r} has no label; end the labels of jd.select with one for all "
                "other arrays: adam=..."
            )
        return values[indices[name]]

    def of(params: PyTree) -> PyTree:
        leaves = list_leaves(params)
        names = _to_model_names([to_name(leaf.path) for leaf in leaves], indices, flat)
        leaf_labels = [value_of(name, leaf.value) for name, leaf in zip(names, leaves, strict=True)]
        return jax.tree.structure(params).unflatten(leaf_labels)

    return of


def _select_indices(argument: str, selection: Selector, flat: Flat) -> set[int]:
    indices = set()
    for selector in selectors.as_tuple(argument, selection):
        indices |= selectors.select(argument, selector, flat)
    return indices


def _to_model_names(names: list[Name], model_indices: Mapping[Name, int], flat: Flat) -> list[Name]:
    """The paths in the model, from those in the pytree of an optimizer."""
    is_split = flat.structure.is_module and all(name[:1] == (PARAMS,) for name in names)
    if is_split and all(name[1:] in model_indices for name in names):
        return [name[1:] for name in names]
    return names
