"""Entries of the parameters that the optimizer does not train: frozen weights, and state of the model."""

import itertools
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import wraps
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jaxdist.errors import Refused
from jaxdist.execution import nnx_modules
from jaxdist.execution.nnx_modules import MODULE, PARAMS, VARIABLES
from jaxdist.keys import is_key

PyTree = Any
Params = Any


class Untrained(NamedTuple):
    """The names of these entries. "params/backbone" is the entry `backbone` of the entry `params`.

    Attributes:
      mutable: updated by the loss, as Flax's `mutable`.
      frozen: never changed.
      average: whether all workers share the mean of the mutable entries; else each has its own.
      personal: not trained by the algorithm, but by each worker for itself.
    """

    mutable: tuple[str, ...] = ()
    frozen: tuple[str, ...] = ()
    average: bool = False
    personal: tuple[str, ...] = ()


NOTHING = Untrained()


class Weights(NamedTuple):
    """The weights at which a gradient is taken.

    Attributes:
      trained: the gradient is with respect to these.
      frozen: a dict of the frozen entries.
    """

    trained: Params
    frozen: dict[str, Any]


class Inputs(NamedTuple):
    """What the loss of one worker reads besides its weights.

    Attributes:
      batch: of this worker.
      mutable: the mutable entries by name.
    """

    batch: PyTree
    mutable: dict[str, Any]

    @property
    def by_name(self) -> dict[str, Any]:
        """The entries of the batch, if it is a dict, and the mutable ones without random keys."""
        batch = self.batch if isinstance(self.batch, Mapping) else {}
        return {**batch, **without_keys(self.mutable)}


class Parts(NamedTuple):
    """The parameters by what happens to them."""

    trained: Params
    frozen: dict[str, Any]
    mutable: dict[str, Any]


def checked(mutable: Any, frozen: Any, *, average: Any, personal: Any = ()) -> Untrained:
    """An `Untrained` from the arguments of the user."""
    names = [_names(argument, x) for argument, x in (("mutable", mutable), ("frozen", frozen))]
    if nested := [name for name in names[0] if "/" in name]:
        raise Refused(
            f"mutable={nested[0]!r}: expected a top-level key of the parameters, not a path below one; "
            f"write mutable={(nested[0].split('/')[0],)!r}"
        )
    if twice := {*names[0]} & {*names[1]}:
        raise Refused(f"{min(twice)!r} is mutable and frozen: expected one of them")
    if not isinstance(average, bool):
        raise Refused(f"average_mutable={average!r}: expected True or False")
    personal = _names("personal", personal)
    for name, other in itertools.product(personal, (*names[0], *names[1])):
        if f"{name}/".startswith(f"{other}/"):
            raise Refused(
                f"{name!r} is personal, but {other!r} is not trained: expected one of them"
            )
    return Untrained(names[0], names[1], average, personal)


def _names(argument: str, given: Any) -> tuple[str, ...]:
    if isinstance(given, str):
        return (given,)
    if not isinstance(given, Iterable) or not all(isinstance(name, str) for name in given):
        raise Refused(f"{argument}={given!r}: expected names; write {argument}=('batch_stats',)")
    return (*given,)


def split(params: Params, untrained: Untrained) -> Parts:
    """Splits parameters; without names all of them are trained, whatever pytree they are.

    Raises:
      Refused: a name is missing, or nothing is left to train.

    >>> split({"params": {"body": 1.0, "head": 2.0}, "stats": 3.0}, Untrained(("stats",), ("params/body",)))
    Parts(trained={'params': {'head': 2.0}}, frozen={'params': {'body': 1.0}}, mutable={'stats': 3.0})
    """
    params = nnx_modules.entries_of(params, named=bool(untrained.frozen or untrained.personal))
    if nnx_modules.has_structure(params):
        untrained = _of_module(untrained, params)
    for name in untrained.personal:
        _check_name("personal", name, params)
    if not (untrained.mutable or untrained.frozen):
        return Parts(params, {}, {})
    for argument, names in zip(("mutable", "frozen"), untrained[:2], strict=True):
        for name in names:
            _check_name(argument, name, params)
    frozen, rest = _picked(params, untrained.frozen)
    mutable, trained = _picked(rest, untrained.mutable)
    if not jax.tree.leaves(trained):
        raise Refused(
            f"nothing is left to train: all of {sorted(map(str, params))} are mutable or frozen"
        )
    return Parts(trained, frozen, mutable)


def _of_module(untrained: Untrained, params: Mapping[str, Any]) -> Untrained:
    """The names of what is not trained of a module; a user names its parts by their attributes."""
    if untrained.mutable:
        raise Refused(
            f"mutable={untrained.mutable!r} with a Flax NNX module, in which every variable that is not an "
            "nnx.Param is already mutable; leave it out"
        )

    def inside(names: tuple[str, ...]) -> tuple[str, ...]:
        is_known = PARAMS not in params[PARAMS]
        return tuple(
            x if x.startswith(f"{PARAMS}/") and is_known else f"{PARAMS}/{x}" for x in names
        )

    return Untrained(
        (VARIABLES, MODULE), inside(untrained.frozen), untrained.average, inside(untrained.personal)
    )


def personal_split(
    trained: Params, names: Collection[str]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """The personal entries of the trained parameters, and the others; `split` has checked the names."""
    of_module = [name if name.split("/")[0] in trained else f"{PARAMS}/{name}" for name in names]
    return _picked(trained, of_module)


def _check_name(argument: str, name: str, params: Any) -> None:
    """Refuses a name that the parameters do not have."""
    inside = params
    for part in name.split("/"):
        if not isinstance(inside, Mapping) or part not in inside:
            names = (
                sorted(map(str, inside)) if isinstance(inside, Mapping) else type(inside).__name__
            )
            raise Refused(
                f"{argument}={name!r}: the parameters have no such key; expected one of {names}"
            )
        inside = inside[part]


def _picked(
    tree: Mapping[str, Any], names: Collection[str]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """The entries of these names, and all others."""
    picked, rest = {}, {}
    for key, value in tree.items():
        below = [name.removeprefix(f"{key}/") for name in names if name.startswith(f"{key}/")]
        if key in names:
            picked[key] = value
        elif below:
            picked[key], others = _picked(value, below)
            if others:
                rest[key] = others
        else:
            rest[key] = value
    return picked, rest


def merged(trained: Params, *others: Mapping[str, Any]) -> Params:
    """The opposite of `split`."""
    for entries in filter(None, others):
        trained = {
            **trained,
            **{
                name: merged(trained[name], value) if name in trained else value
                for name, value in entries.items()
            },
        }
    return trained


def loss_of(loss_fn: Callable[..., Any]) -> Callable[[Weights, Inputs, jax.Array], Any]:
    """The loss as a function of `Weights` and `Inputs`, whose aux has the updated entries without keys."""

    @wraps(loss_fn)
    def loss(weights: Weights, inputs: Inputs, key: jax.Array) -> Any:
        params = merged(weights.trained, weights.frozen, inputs.mutable)
        if nnx_modules.has_structure(params):
            return nnx_modules.call(loss_fn, params, inputs.batch, key)
        result = loss_fn(params, inputs.batch, key)
        if not inputs.mutable or not (
            isinstance(result, tuple) and isinstance(result[-1], Mapping)
        ):
            return result
        *value, aux = result
        name = getattr(loss_fn, "__name__", "the loss")
        changing = {**aux, **_without(aux, weights.frozen)}
        updated = {entry: _updated(name, entry, x, changing) for entry, x in inputs.mutable.items()}
        return *value, {**aux, **updated}

    return loss


def of_trained(
    loss_fn: Callable[..., Any], params: Params, batch: PyTree, untrained: Untrained
) -> tuple[Callable[..., Any], Params, PyTree]:
    """A loss, its parameters and its batch, for a gradient outside of a trainer.

    Returns:
      The loss as a function of the trained parameters, these, and a batch with all that is not trained.
    """
    trained, frozen, mutable = split(params, untrained)
    if trained is params:
        return loss_fn, params, batch

    def loss(trained: Params, given: tuple[dict[str, Any], Inputs], key: jax.Array) -> Any:
        frozen, inputs = given
        return loss_of(loss_fn)(Weights(trained, frozen), inputs, key)

    return loss, trained, (frozen, Inputs(batch, mutable))


def _without(tree: Mapping[str, Any], frozen: Mapping[str, Any]) -> dict[str, Any]:
    """A tree without what is frozen in it: a model also updates the statistics of frozen layers.

    >>> _without({"norm": {"mean": 1.0}, "other": {"mean": 2.0}}, {"norm": {"mean": 0.0}})
    {'other': {'mean': 2.0}}
    """
    kept = {}
    for name, value in tree.items():
        below = frozen.get(name)
        if name not in frozen:
            kept[name] = value
        elif isinstance(value, Mapping) and isinstance(below, Mapping):
            kept |= {name: rest} if (rest := _without(value, below)) else {}
    return kept


def _updated(loss: str, entry: str, before: PyTree, aux: Mapping[str, Any]) -> PyTree:
    """A mutable entry from aux; refuses one that is missing or has other arrays."""
    if entry not in aux:
        raise Refused(
            f"{loss} does not return {entry!r}, which is mutable: its updates would be lost; write "
            f"return loss, {{{entry!r}: updates[{entry!r}]}}, with the updates that the model returns"
        )
    after = aux[entry]
    kinds = [
        (jax.tree.structure(tree), [jnp.shape(x) for x in jax.tree.leaves(tree)])
        for tree in (before, after)
    ]
    if kinds[0] != kinds[1]:
        raise Refused(
            f"{loss} returns {entry!r} with other arrays than it was given: expected "
            f"{_shapes(before)}, and got {_shapes(after)}"
        )
    return without_keys(after)


def _shapes(tree: PyTree) -> str:
    leaves = jax.tree_util.tree_leaves_with_path(tree)
    return ", ".join(f"{jax.tree_util.keystr(path)} {list(jnp.shape(x))}" for path, x in leaves)


def without_keys(tree: PyTree) -> PyTree:
    """The same pytree with None for random keys, which have no mean."""
    return jax.tree.map(lambda x: None if hasattr(x, "dtype") and is_key(x) else x, tree)
