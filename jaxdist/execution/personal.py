"""Entries of the parameters that each worker trains for itself, beside any algorithm.

Arivazhagan et al., Federated Learning with Personalization Layers, 2019. arXiv:1912.00818
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax

from jaxdist import reduction, worker
from jaxdist.algorithms import privacy, resize_rules
from jaxdist.algorithms.base import Algorithm, OuterStep, Params, State, apply, local_init
from jaxdist.algorithms.local_updates.schedule_numbers import (
    schedule_numbers,
    with_schedule_numbers,
)
from jaxdist.algorithms.wrapping import wrapped
from jaxdist.errors import Refused
from jaxdist.execution.untrained import merged, personal_split

PyTree = Any


class WithPersonal(NamedTuple):
    """The state of one worker; with a bank the last two have a leading axis over its clients.

    Attributes:
      algorithm: that of the algorithm itself.
      personal: its personal entries.
      personal_inner: the state of the optax rule for them.
    """

    algorithm: Any
    personal: Params
    personal_inner: PyTree


def with_personal(algorithm: Algorithm, names: Sequence[str]) -> Algorithm:
    """The same algorithm for all other entries; the readout has the mean of the personal ones.

    Raises:
      Refused: the algorithm has no rule by which they could be trained.
    """
    if not names:
        return algorithm
    if (inner := algorithm.inner) is None:
        raise Refused(
            f"personal={[*names]} and {algorithm.name}, which has no optax optimizer for a worker's own "
            "gradient; write for example jd.federated or jd.all_reduce, or name one: "
            "algorithm._replace(inner=optimizer)"
        )
    bank, declared = algorithm.bank, algorithm.bytes_per_step

    def init(params: Params) -> State:
        mine, rest = _apart(params, names)
        state, kept = algorithm.init(rest), (worker.vary(mine), local_init(inner, mine))
        if privacy.bounds(state.shared, kept):
            raise Refused(
                "personal parameters and jd.privacy cannot be combined: they would reach the readout "
                "without noise; leave out one of them"
            )
        if bank is not None:
            each = bank.clients // worker.count()
            kept = jax.tree.map(lambda x: jnp.broadcast_to(x, (each, *x.shape)), kept)
        return state._replace(local=WithPersonal(state.local, *kept))

    def with_mine(function: Callable[[State], Params]) -> Callable[[State], Params]:
        return lambda state: _joined(function(_inside(state)), _current(algorithm, state)[0])

    def with_mean(function: Callable[[State], Params]) -> Callable[[State], Params]:
        def both(state: State) -> Params:
            mine = state.local.personal
            if bank is not None:
                mine = jax.tree.map(lambda x: worker.ordered_sum(x / len(x)), mine)
            return _joined(function(_inside(state)), reduction.mean(mine))

        return both

    def resized(state: State, fresh: State, new: State) -> State:
        kept = jax.tree.map(partial(_handed_on, bank is not None), _kept(state), _kept(fresh))
        return new._replace(local=WithPersonal(new.local, *kept))

    result = wrapped(algorithm, _inside, stepped=_around, resized=resized)
    more = "; personal parameters " + (
        "stay with their clients" if bank else "continue from their mean"
    )
    return result._replace(
        init=init,
        gradient_at=with_mine(algorithm.gradient_at),
        evaluated_at=with_mine(algorithm.evaluated_at or algorithm.gradient_at),
        update=partial(_update, algorithm, names, algorithm.update),
        readout=with_mean(algorithm.readout),
        restart_at=algorithm.restart_at and with_mean(algorithm.restart_at),
        bytes_per_step=declared and (lambda x, step: declared(_apart(x, names)[1], step)),
        resize=result.resize and result.resize._replace(summary=result.resize.summary + more),
        rooms=algorithm.rooms and (algorithm.rooms[0], WithPersonal),
        outer_step=algorithm.outer_step and _outer_step(algorithm, names, algorithm.outer_step),
    )


def personal_entries(local: PyTree) -> Params:
    """The personal entries in the local part of a state; {} if it has none."""
    rooms = jax.tree.leaves(local, is_leaf=lambda x: isinstance(x, WithPersonal))
    return next((room.personal for room in rooms if isinstance(room, WithPersonal)), {})


def _apart(trained: Params, names: Sequence[str]) -> tuple[Params, Params]:
    """The personal entries, and the others; if there are none an empty array, which every method takes."""
    mine, others = personal_split(trained, names)
    return mine, others or jnp.zeros(0, jax.tree.leaves(mine)[0].dtype)


def _joined(*parts: Params) -> Params:
    """The opposite of `_apart`."""
    return merged({}, *(part for part in parts if isinstance(part, Mapping)))


def _kept(state: State) -> tuple[Params, PyTree]:
    return state.local.personal, state.local.personal_inner


def _inside(state: State) -> State:
    return state._replace(local=state.local.algorithm)


def _around(state: State, new: State) -> State:
    return new._replace(local=state.local._replace(algorithm=new.local))


def _current(algorithm: Algorithm, state: State) -> tuple[Params, PyTree]:
    """The personal entries of the client that this worker runs, and the state of their rule."""
    kept = _kept(state)
    if algorithm.bank is None:
        return kept
    slot = algorithm.bank.slot(state.step)
    return jax.tree.map(lambda x: lax.dynamic_index_in_dim(x, slot, keepdims=False), kept)


def _update(
    algorithm: Algorithm,
    names: Sequence[str],
    update: Callable[..., State],
    grads: Params,
    state: State,
    *,
    objective: Callable[[Params], jax.Array],
    **given: Any,
) -> State:
    """A step of the algorithm by `update`, and one of its rule on the personal entries."""
    assert algorithm.inner is not None
    inside, (slope, others) = _inside(state), _apart(grads, names)
    old = mine, memory = _current(algorithm, state)
    loss = (
        objective
        if isinstance(objective, jax.tree_util.Partial)
        else jax.tree_util.Partial(objective)
    )
    beside = partial(jax.tree_util.Partial, _loss_of_part, loss)
    new = update(others, inside, objective=beside(mine), **given)
    of_mine = beside(worker.vary(algorithm.gradient_at(inside)))
    kept = apply(algorithm.inner, slope, memory, mine, value=given["value"], objective=of_mine)
    if algorithm.active is not None:
        kept = optax.tree.where(algorithm.active(inside), kept, old)
    if algorithm.alive is not None:
        kept = optax.tree.where(algorithm.alive(inside)[worker.index()], kept, old)
    if algorithm.bank is not None:
        write = partial(
            lax.dynamic_update_index_in_dim, index=algorithm.bank.slot(state.step), axis=0
        )
        kept = jax.tree.map(write, _kept(state), kept)
    return new._replace(local=WithPersonal(new.local, *kept))


def _loss_of_part(loss: Callable[[Params], jax.Array], fixed: Params, part: Params) -> jax.Array:
    return loss(_joined(part, fixed))


def _handed_on(is_bank: bool, old: Any, fresh: Any) -> Any:
    """A personal array for other workers."""
    if is_bank or len(old) == len(fresh):
        return old.reshape(fresh.shape)
    return resize_rules.averaged(old, fresh)


def _outer_step(algorithm: Algorithm, names: Sequence[str], outer: OuterStep) -> OuterStep:
    """The outer step of the algorithm, which knows nothing of the personal entries but their schedules."""
    inner = algorithm.inner
    assert inner is not None

    def schedules(state: State) -> list[jax.Array]:
        return [*outer.schedules(_inside(state)), *schedule_numbers(inner, *_kept(state))]

    def with_schedules(numbers: list[jax.Array], state: State) -> State:
        n = len(outer.schedules(_inside(state)))
        memory = with_schedule_numbers(inner, *_kept(state), numbers[n:])
        new = _around(state, outer.with_schedules(numbers[:n], _inside(state)))
        return new._replace(local=new.local._replace(personal_inner=memory))

    return outer._replace(
        update=partial(_update, algorithm, names, outer.update),
        displacement=lambda state: outer.displacement(_inside(state)),
        agreed=lambda state: outer.agreed(_inside(state)),
        restart=lambda agreed, state: _around(state, outer.restart(agreed, _inside(state))),
        schedules=schedules,
        with_schedules=with_schedules,
    )
