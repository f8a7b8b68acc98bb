"""Pairs the arrays of a user's optimizer state or EMA with those of the engine's, by their paths.

The two may hold the same moments in other containers: an `nnx.State` in place of a module, or a tree that
lacks the keys above the trained arrays, such as "params".
"""

import itertools
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np

from jaxdist.adapter.leaves import Name, format_path, list_leaves, to_name
from jaxdist.adapter.split_model import get_trained_part, list_entries
from jaxdist.adapter.structure import Role
from jaxdist.errors import Refused
from jaxdist.type_aliases import Params, PyTree

STEP = ("step",)
FIX = (
    "expected what optimizer.init returns for the trained parameters; give the algorithm the optimizer "
    "that has made this state"
)


class Pairing(NamedTuple):
    """Where the user's tree has what, as positions among its leaves.

    Attributes:
      positions: that of each leaf of the engine's trees; None for an empty array.
      step: that of the step number of an `nnx.Optimizer`; None for any other tree.
    """

    positions: list[int | None]
    step: int | None


def pair_leaves(argument: str, given: PyTree, expected: list[PyTree], model: Params) -> Pairing:
    """Finds each array of the engine's optimizer states in the user's.

    Args:
      argument: the name of `given`, for messages.
      given: an optax state, an `nnx.Optimizer`, or its `nnx.state`. It may have moments of untrained arrays.
      expected: optax states, for all or some of the trained arrays.
      model: the split model.

    Raises:
      Refused: an array is missing, is left over, or has another shape or kind of dtype.
    """
    leaves = list_leaves(given)
    places = {to_name(leaf.path): i for i, leaf in enumerate(leaves)}
    step = None
    if STEP in places and all(name == STEP or name[0] == "opt_state" for name in places):
        step = places.pop(STEP)
        places = {name[1:]: i for name, i in places.items()}

    wanted = [leaf for tree in expected for leaf in list_leaves(tree)]
    trained = [to_name(leaf.path) for leaf in list_leaves(get_trained_part(model))]
    spellings = [
        [_shorten(to_name(leaf.path), {*trained}, dropped) for leaf in wanted]
        for dropped in range(_count_common_keys(trained) + 1)
    ]
    names = max(spellings, key=lambda spelling: len(places.keys() & spelling))

    missing = [
        name
        for name, leaf in zip(names, wanted, strict=True)
        if name not in places and leaf.value.size
    ]
    unused = _drop_untrained(places.keys() - {*names}, model)
    if missing or unused:
        difference = _describe_difference(missing, unused, "the algorithm's optimizer")
        raise Refused(f"{argument} {difference}: {FIX}")

    for name, leaf in zip(names, wanted, strict=True):
        if name in places:
            _check_array(
                f"{argument} at {format_path(name)}", leaves[places[name]].value, leaf.value, FIX
            )
    return Pairing([*map(places.get, names)], step)


def pair_averages(ema: PyTree, model: Params) -> dict[int, Any]:
    """The floating-point arrays of a user's EMA, by their positions in `list_entries(model)`.

    Args:
      ema: a model, or only its trained arrays, which may lack the keys that they have in common.
      model: the split model.

    Raises:
      Refused: a trained array is missing, or one is left over, or has another shape or kind of dtype.
    """
    given = {to_name(entry.path): x for entry, x in list_entries(ema)}
    entries = list_entries(model)
    untrained = Role.FROZEN, Role.MUTABLE
    trained = [to_name(entry.path) for entry, _ in entries if entry.role not in untrained]
    dropped = max(
        range(_count_common_keys(trained) + 1),
        key=lambda count: sum(name[count:] in given for name in trained),
    )
    prefix = trained[0][:dropped]
    given = {(*prefix, *name): x for name, x in given.items()}

    fix = "expected the model, or its trained parameters"
    missing = [name for name in trained if name not in given]
    unused = given.keys() - {to_name(path) for entry, _ in entries for path in entry.paths}
    if missing or unused:
        raise Refused(f"ema {_describe_difference(missing, sorted(unused), 'the model')}: {fix}")

    arrays = {}
    for i, (entry, like) in enumerate(entries):
        name = to_name(entry.path)
        if name in given and entry.role != Role.FROZEN and jnp.issubdtype(like.dtype, jnp.floating):
            _check_array(f"ema at {format_path(name)}", given[name], like, fix)
            arrays[i] = given[name]
    return arrays


def _count_common_keys(names: list[Name]) -> int:
    levels = zip(*names, strict=False)
    return len([*itertools.takewhile(lambda keys: len({*keys}) == 1, levels)])


def _shorten(name: Name, params: set[Name], dropped: int) -> Name:
    """Drops the first keys from the path of the parameter with which a name ends."""
    for start in range(len(name)):
        if name[start:] in params:
            return (*name[:start], *name[start + dropped :])
    return name


def _drop_untrained(names: set[Name], model: Params) -> list[Name]:
    """The names that are not those of a moment of a frozen or a mutable array."""
    untrained = Role.FROZEN, Role.MUTABLE
    paths = {to_name(entry.path) for entry, _ in list_entries(model) if entry.role in untrained}
    paths |= {path[1:] for path in paths if path[0] == "params"}
    return sorted(x for x in names if not any(x[start:] in paths for start in range(len(x))))


def _describe_difference(missing: list[Name], unused: list[Name], owner: str) -> str:
    def list_some(names: list[Name]) -> str:
        more = f" and {len(names) - 2} more" if len(names) > 2 else ""
        return ", ".join(repr(format_path(name)) for name in names[:2]) + more

    parts = []
    if missing:
        parts.append(f"lacks {list_some(missing)}")
    if unused:
        parts.append(f"has {list_some(unused)}, which {owner} has not")
    return ", and ".join(parts)


def _check_array(name: str, x: Any, like: Any, fix: str) -> None:
    dtype = x.dtype if hasattr(x, "dtype") else np.asarray(x).dtype
    kinds = jnp.floating, jnp.integer
    is_same_kind = any(jnp.issubdtype(dtype, k) and jnp.issubdtype(like.dtype, k) for k in kinds)
    if np.shape(x) != like.shape or not (is_same_kind or dtype == like.dtype):
        raise Refused(
            f"{name} is {dtype}{[*np.shape(x)]}, and not {like.dtype}{[*like.shape]}: {fix}"
        )
