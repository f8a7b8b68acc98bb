"""Streaming DiLoCo as the outer steps of `jd.Joint`, one for each fragment.

A site keeps the parameters that it has sent in `local.sent`, and no mean in flight. So a checkpoint has all
that is needed to send a message again. Its `shared.params` have the structure of the parameters.
"""

from typing import Any

import jax
import optax

from jaxdist.algorithms.base import OuterStep, State
from jaxdist.algorithms.local_updates import fragments as parts
from jaxdist.algorithms.local_updates.outer_step import outer_step, with_local
from jaxdist.type_aliases import Params, PyTree


def site_steps(
    inner: optax.GradientTransformation,
    outer: optax.GradientTransformation,
    *,
    turns: parts.Turns,
    fragments: int | parts.Layers | PyTree,
    blend: float,
    keeps_progress: bool,
) -> OuterStep:
    """The `OuterStep` of `jd.streaming_diloco`."""

    def step(means: list[Any], shared: Any) -> Any:
        for fragment, mean in zip(each, means, strict=True):
            shared = fragment.step(mean, shared)
        return shared

    def update(grads: Params, state: State, **given: Any) -> State:
        state = plain.update(grads, state, **given)
        if not turns.delay:
            return state
        x, which = state.local.params, turns.sent(state.step)
        return with_local(
            state, sent=parts.with_sent(which, parts.groups(x, fragments), state.local.sent, x)
        )

    def restart(shared: Any, state: State) -> State:
        return with_local(plain.restart(shared, state), sent=shared.params if turns.delay else None)

    def start(state: State) -> State:
        params = jax.tree.structure(state.local.params).unflatten(state.shared.params)
        local = state.local._replace(sent=state.local.params if turns.delay else None)
        return State(state.step, state.shared._replace(params=params, in_flight=[]), local)

    plain = outer_step(inner, turns.period, step)
    each = [
        _of_fragment(plain, p, outer, fragments, blend, keeps_progress)
        for p in range(turns.fragments)
    ]
    return plain._replace(
        update=update,
        displacement=lambda state: [fragment.displacement(state) for fragment in each],
        restart=restart,
        start=start,
        fragments=tuple(each),
        delay=turns.delay,
        merge="progress" if keeps_progress else f"blend {blend:g}",
    )


def _of_fragment(
    plain: OuterStep,
    p: int,
    outer: optax.GradientTransformation,
    fragments: Any,
    blend: float,
    keeps_progress: bool,
) -> OuterStep:
    def displacement(state: State) -> list[jax.Array]:
        z, local = state.shared.params, state.local
        sent = jax.tree.leaves(local.params if local.sent is None else local.sent)
        return parts.piece_deltas(jax.tree.leaves(z), sent, parts.groups(z, fragments)[p])

    def step(mean: list[jax.Array], shared: Any) -> Any:
        z, structure = jax.tree.flatten(shared.params)
        old = parts.take_pieces(z, which := parts.groups(shared.params, fragments)[p])
        mean = [d.astype(x.dtype) for d, x in zip(mean, old, strict=True)]
        states = [*shared.outer]
        new, states[p] = parts.step_pieces(outer, structure, which, old, mean, states[p])
        return shared._replace(
            params=structure.unflatten(parts.put_pieces(z, which, new)), outer=states
        )

    def restart(shared: Any, state: State) -> State:
        (x, structure), which = (
            jax.tree.flatten(state.local.params),
            parts.groups(shared.params, fragments)[p],
        )
        new = parts.take_pieces(jax.tree.leaves(shared.params), which)
        x = parts.merged(
            x, which, new, blend, jax.tree.leaves(state.local.sent) if keeps_progress else None
        )
        return with_local(state, params=structure.unflatten(x))._replace(shared=shared)

    return plain._replace(displacement=displacement, step=step, restart=restart)
