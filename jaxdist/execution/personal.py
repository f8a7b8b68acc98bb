"""Entries of the parameters that each worker trains for itself, beside any algorithm.

Arivazhagan et al., Federated Learning with Personalization Layers, 2019. arXiv:1912.00818
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax

from jaxdist import reduction, worker
from jaxdist.adapter.selectors import Selector
from jaxdist.adapter.split_model import Layout, SplitModel, trained_part
from jaxdist.algorithms import privacy, resize_rules
from jaxdist.algorithms.base import Algorithm, OuterStep, Params, State, apply, local_init
from jaxdist.algorithms.local_updates.schedule_numbers import (
    schedule_numbers,
    with_schedule_numbers,
)
from jaxdist.algorithms.wrapping import wrapped
from jaxdist.errors import Refused

PyTree = Any


class WithPersonal(NamedTuple):
    """The state of one worker; with a bank it has personal arrays for each of its clients, stacked.

    Attributes:
      algorithm: that of the algorithm itself.
      personal: its personal entries.
      personal_inner: the state of the optimizer for them.
      layout: which arrays of the model are personal.
    """

    algorithm: Any
    personal: Params
    personal_inner: PyTree
    layout: Layout


def with_personal(algorithm: Algorithm, names: Sequence[Selector]) -> Algorithm:
    """The same algorithm for all other entries; the readout has the mean of the personal ones.

    Its `init` and `bytes_per_step` take the split model.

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

    def init(model: SplitModel) -> State:
        mine, rest = _apart(model.layout, trained_part(model))
        state, kept = algorithm.init(rest), (worker.vary(mine), local_init(inner, mine))
        if privacy.bounds(state.shared, kept):
            raise Refused(
                "personal parameters and jd.privacy cannot be combined: they would reach the readout "
                "without noise; leave out one of them"
            )
        if bank is not None:
            each = bank.clients // worker.count()
            kept = jax.tree.map(lambda x: jnp.broadcast_to(x, (each, *x.shape)), kept)
        return state._replace(local=WithPersonal(state.local, kept[0], kept[1], model.layout))

    def with_mine(function: Callable[[State], Params]) -> Callable[[State], Params]:
        def both(state: State) -> Params:
            mine = _current(algorithm, state)[0]
            return _joined(state.local.layout, mine, function(_inside(state)))

        return both

    def with_mean(function: Callable[[State], Params]) -> Callable[[State], Params]:
        def both(state: State) -> Params:
            mine = state.local.personal
            if bank is not None:
                mine = jax.tree.map(lambda x: worker.ordered_sum(x / len(x)), mine)
            return _joined(state.local.layout, reduction.mean(mine), function(_inside(state)))

        return both

    def resized(state: State, fresh: State, new: State) -> State:
        kept = jax.tree.map(partial(_handed_on, bank is not None), _kept(state), _kept(fresh))
        return new._replace(local=WithPersonal(new.local, kept[0], kept[1], fresh.local.layout))

    def bytes_per_step(model: SplitModel, step: int) -> int:
        assert declared is not None
        return declared(_apart(model.layout, trained_part(model))[1], step)

    result = wrapped(algorithm, _inside, stepped=_around, resized=resized)
    more = "; personal parameters " + (
        "stay with their clients" if bank else "continue from their mean"
    )
    return result._replace(
        init=init,
        gradient_at=with_mine(algorithm.gradient_at),
        evaluated_at=with_mine(algorithm.evaluated_at or algorithm.gradient_at),
        update=partial(_update, algorithm, algorithm.update),
        readout=with_mean(algorithm.readout),
        restart_at=algorithm.restart_at and with_mean(algorithm.restart_at),
        bytes_per_step=declared and bytes_per_step,
        resize=result.resize and result.resize._replace(summary=result.resize.summary + more),
        rooms=algorithm.rooms and (algorithm.rooms[0], WithPersonal),
        outer_step=algorithm.outer_step and _outer_step(algorithm, algorithm.outer_step),
    )


def personal_entries(local: PyTree) -> Params:
    """The personal entries in the local part of a state; {} if it has none."""
    rooms = jax.tree.leaves(local, is_leaf=lambda x: isinstance(x, WithPersonal))
    return next((room.personal for room in rooms if isinstance(room, WithPersonal)), {})


def _apart(layout: Layout, trained: Params) -> tuple[Params, Params]:
    """The personal arrays, and the others; if there are none an empty array, which every algorithm takes."""
    arrays = layout.trained.arrays(trained)
    if not layout.common.indices:
        return layout.personal.of(arrays), jnp.zeros(0, jax.tree.leaves(trained)[0].dtype)
    return layout.personal.of(arrays), layout.common.of(arrays)


def _joined(layout: Layout, mine: Params, others: Params) -> Params:
    """The opposite of `_apart`."""
    common = layout.common.arrays(others) if layout.common.indices else {}
    return layout.trained.of(layout.personal.arrays(mine) | common)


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
    update: Callable[..., State],
    grads: Params,
    state: State,
    *,
    objective: Callable[[Params], jax.Array],
    **given: Any,
) -> State:
    """A step of the algorithm by `update`, and one of its rule on the personal entries."""
    assert algorithm.inner is not None
    layout = state.local.layout
    inside, (slope, others) = _inside(state), _apart(layout, grads)
    old = mine, memory = _current(algorithm, state)
    loss = (
        objective
        if isinstance(objective, jax.tree_util.Partial)
        else jax.tree_util.Partial(objective)
    )
    of_others = jax.tree_util.Partial(_loss_of_others, loss, layout, mine)
    new = update(others, inside, objective=of_others, **given)
    of_mine = jax.tree_util.Partial(
        _loss_of_mine, loss, layout, worker.vary(algorithm.gradient_at(inside))
    )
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
    return new._replace(local=WithPersonal(new.local, kept[0], kept[1], layout))


def _loss_of_others(loss: Callable[..., Any], layout: Layout, mine: Params, others: Params) -> Any:
    return loss(_joined(layout, mine, others))


def _loss_of_mine(loss: Callable[..., Any], layout: Layout, others: Params, mine: Params) -> Any:
    return loss(_joined(layout, mine, others))


def _handed_on(is_bank: bool, old: Any, fresh: Any) -> Any:
    """A personal array for other workers."""
    if is_bank or len(old) == len(fresh):
        return old.reshape(fresh.shape)
    return resize_rules.averaged(old, fresh)


def _outer_step(algorithm: Algorithm, outer: OuterStep) -> OuterStep:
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
        update=partial(_update, algorithm, outer.update),
        displacement=lambda state: outer.displacement(_inside(state)),
        agreed=lambda state: outer.agreed(_inside(state)),
        restart=lambda agreed, state: _around(state, outer.restart(agreed, _inside(state))),
        schedules=schedules,
        with_schedules=with_schedules,
    )
