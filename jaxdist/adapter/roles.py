"""Gives each array of a model its role, from `frozen=`, `mutable=` and `personal=`."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax.numpy as jnp

from jaxdist.adapter import selectors
from jaxdist.adapter.leaves import name_of, text_of
from jaxdist.adapter.selectors import Selector
from jaxdist.adapter.structure import Entry, Flat, Role
from jaxdist.errors import Refused
from jaxdist.utils.result_warnings import warn


class Untrained(NamedTuple):
    """The selectors of the arrays that the algorithm does not train.

    Attributes:
      mutable: updated by the loss, as Flax's `mutable`.
      frozen: never changed.
      average: whether all workers share the mean of the mutable arrays; else each has its own.
      personal: trained by each worker for itself.
      after_update: changes mutable arrays after each update, so that the loss need not return them.
    """

    mutable: tuple[Selector, ...] = ()
    frozen: tuple[Selector, ...] = ()
    average: bool = False
    personal: tuple[Selector, ...] = ()
    after_update: Callable[..., Any] | None = None


NOTHING = Untrained()


def paths_in(given: tuple[Selector, ...]) -> frozenset[str]:
    """The paths and globs among some selectors."""
    return frozenset(x for x in given if isinstance(x, str))


def checked(
    mutable: Any, frozen: Any, *, average: Any, personal: Any = (), after_update: Any = None
) -> Untrained:
    """An `Untrained` from the arguments of the user."""
    if not isinstance(average, bool):
        raise Refused(f"average_mutable={average!r}: expected True or False")
    untrained = Untrained(
        selectors.as_tuple("mutable", mutable),
        selectors.as_tuple("frozen", frozen),
        average,
        selectors.as_tuple("personal", personal),
        after_update,
    )
    mutable, frozen = paths_in(untrained.mutable), paths_in(untrained.frozen)
    if twice := mutable & frozen:
        raise Refused(f"{min(twice)!r} is mutable and frozen: expected one of them")
    for name in sorted(paths_in(untrained.personal)):
        if others := sorted(x for x in mutable | frozen if f"{name}/".startswith(f"{x}/")):
            raise Refused(
                f"{name!r} is personal, but {others[0]!r} is not trained: expected one of them"
            )
    return untrained


def assigned(flat: Flat, untrained: Untrained) -> tuple[Entry, ...]:
    """Assigns a role to each array. Frozen takes precedence over mutable, and both over personal.

    Raises:
      Refused: a selector matches nothing, or nothing is left to train.
    """
    roles = [entry.role for entry in flat.entries]
    named: set[int] = set()
    frozen = {i for selector in untrained.frozen for i in _frozen_by(selector, flat)}
    for selector in untrained.mutable:
        mutable = selectors.select("mutable", selector, flat)
        if mutable and mutable <= frozen:
            warn(
                f"mutable={selectors.shown(selector)} has no effect, because frozen= also selects all of its "
                "arrays, which then never change; leave them out of one of the two",
                stacklevel=2,
            )
        named |= mutable
    for i in named | frozen:
        roles[i] = Role.FROZEN if i in frozen else Role.MUTABLE
    for selector in untrained.personal:
        chosen = sorted(selectors.select("personal", selector, flat))
        trained = [i for i in chosen if roles[i] in (Role.TRAINED, Role.PERSONAL)]
        # Statistics that are not averaged already belong to each worker.
        are_local = all(flat.entries[i].is_optional and i not in frozen for i in chosen)
        if chosen and not trained and (untrained.average or not are_local):
            raise Refused(
                f"{text_of(flat.entries[chosen[0]].path)!r} is personal, but also "
                f"{roles[chosen[0]].value}: expected one of them"
            )
        for i in trained:
            roles[i] = Role.PERSONAL
    if not {*roles} & {Role.TRAINED, Role.PERSONAL}:
        names = sorted({text_of(entry.path[:1]) for entry in flat.entries})
        problem = f"nothing is left to train: all of {names} are mutable or frozen"
        raise Refused(problem + _suggest_param(flat, named | frozen))
    optional = {i for i, x in enumerate(flat.entries) if x.is_optional} - named
    optional = (optional | named if untrained.after_update else optional) - frozen
    return tuple(
        x._replace(role=roles[i], is_optional=i in optional) for i, x in enumerate(flat.entries)
    )


def _suggest_param(flat: Flat, selected: set[int]) -> str:
    """Names an array of an NNX module that is untrained only because it is no `Param`; empty if none is."""
    for i, entry in enumerate(flat.entries):
        is_float = jnp.issubdtype(getattr(flat.leaves[i].value, "dtype", float), jnp.floating)
        if entry.module is not None and i not in selected and is_float:
            return (
                f"; in an NNX module only an nnx.Param is trained, so to train {text_of(entry.path)!r}, "
                "create it as nnx.Param(value)"
            )
    return ""


def _frozen_by(selector: Selector, flat: Flat) -> set[int]:
    """The arrays that a selector freezes.

    As with `wrt=` in NNX, a layer whose weights are frozen still updates its statistics and its random
    streams. These are frozen by a selector that matches no weight, or by the path of a whole module.
    """
    chosen = selectors.select("frozen", selector, flat)
    modules = flat.structure.modules
    parts = (*selector.split("/"),) if isinstance(selector, str) else None

    def stays_mutable(entry: Entry) -> bool:
        if entry.module is None or entry.is_param:
            return False
        return parts is None or name_of(modules[entry.module])[: len(parts)] != parts

    return {i for i in chosen if not stays_mutable(flat.entries[i])} or chosen
