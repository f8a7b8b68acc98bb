"""Streaming DiLoCo as the outer steps of `jd.Joint`, one for each fragment.

A site keeps the parameters that it has sent in `local.sent`, and no mean in flight. So a checkpoint has all
that is needed to send a message again. Its `shared.params` have the structure of the parameters.
"""

from typing import Any

import jax
import optax

from jaxdist.algorithms.base import OuterStep, State
from jaxdist.algorithms.local_updates.fragments import (
    FragmentSchedule,
    Layers,
    assign_pieces,
    merge_pieces,
    piece_deltas,
    put_pieces,
    record_sent,
    step_pieces,
    take_pieces,
)
from jaxdist.algorithms.local_updates.outer_step import outer_step, with_local
from jaxdist.type_aliases import Params, PyTree


def make_site_rounds(
    inner: optax.GradientTransformation,
    outer: optax.GradientTransformation,
    *,
    turns: FragmentSchedule,
    fragments: int | Layers | PyTree,
    blend: float,
    keeps_progress: bool,
) -> OuterStep:
    """The `OuterStep` of `jd.streaming_diloco`."""

    def step(means: list[Any], shared: PyTree) -> Any:
        for fragment, mean in zip(fragment_rounds, means, strict=True):
            shared = fragment.step(mean, shared)
        return shared

    def update(grads: Params, state: State, **extra_args: Any) -> State:
        return note_sent(rounds.update(grads, state, **extra_args))

    def note_sent(state: State) -> State:
        if not turns.delay:
            return state
        x = state.local.params
        branch = turns.branch_to_send(state.step)
        sent = record_sent(branch, assign_pieces(x, fragments), state.local.sent, x)
        return with_local(state, sent=sent)

    def restart(shared: PyTree, state: State) -> State:
        sent = shared.params if turns.delay else None
        return with_local(rounds.restart(shared, state), sent=sent)

    def start(state: State) -> State:
        params = jax.tree.structure(state.local.params).unflatten(state.shared.params)
        local = state.local._replace(sent=state.local.params if turns.delay else None)
        return State(state.step, state.shared._replace(params=params, in_flight=[]), local)

    rounds = outer_step(inner, turns.period, step)
    fragment_rounds = [
        _make_fragment_rounds(rounds, p, outer, fragments, blend, keeps_progress)
        for p in range(turns.fragments)
    ]
    return rounds._replace(
        update=update,
        note_sent=note_sent,
        displacement=lambda state: [fragment.displacement(state) for fragment in fragment_rounds],
        restart=restart,
        start=start,
        fragments=tuple(fragment_rounds),
        delay=turns.delay,
        merge="progress" if keeps_progress else f"blend {blend:g}",
    )


def _make_fragment_rounds(
    rounds: OuterStep,
    p: int,
    outer: optax.GradientTransformation,
    fragments: int | Layers | PyTree,
    blend: float,
    keeps_progress: bool,
) -> OuterStep:
    """The outer step of fragment p alone."""

    def displacement(state: State) -> list[jax.Array]:
        z = state.shared.params
        x = state.local.params if state.local.sent is None else state.local.sent
        return piece_deltas(jax.tree.leaves(z), jax.tree.leaves(x), assign_pieces(z, fragments)[p])

    def step(mean: list[jax.Array], shared: PyTree) -> PyTree:
        z, structure = jax.tree.flatten(shared.params)
        pieces = assign_pieces(shared.params, fragments)[p]
        z_p = take_pieces(z, pieces)
        d_p = [d.astype(x.dtype) for d, x in zip(mean, z_p, strict=True)]

        outer_states = list(shared.outer)
        z_p, outer_states[p] = step_pieces(outer, structure, pieces, z_p, d_p, outer_states[p])
        params = structure.unflatten(put_pieces(z, pieces, z_p))
        return shared._replace(params=params, outer=outer_states)

    def restart(shared: PyTree, state: State) -> State:
        x, structure = jax.tree.flatten(state.local.params)
        pieces = assign_pieces(shared.params, fragments)[p]
        z_p = take_pieces(jax.tree.leaves(shared.params), pieces)
        sent = jax.tree.leaves(state.local.sent) if keeps_progress else None
        x = merge_pieces(x, pieces, z_p, blend, sent)
        return with_local(state, params=structure.unflatten(x))._replace(shared=shared)

    return rounds._replace(displacement=displacement, step=step, restart=restart)
