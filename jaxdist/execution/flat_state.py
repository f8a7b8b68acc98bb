"""Passes a state with NNX objects into and out of a jitted step as flat leaves.

The user and the traced step both see the real state. Only `jax.jit` sees a `FlatTree` in place of each part
that has modules or variables.
"""

import functools
from collections.abc import Callable
from typing import Any

from jaxdist.adapter.flat_trees import FlatTree, flatten_if_nnx, unflatten_if_flat
from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.partition import SharedEntries
from jaxdist.type_aliases import PyTree

Result = tuple[State, dict[str, Any]]


def unflatten(state: State) -> State:
    """The real state for a flat one, with new objects. A real state is returned unchanged."""
    parts = {name: unflatten_if_flat(part) for name, part in _list_parts(state).items()}
    return _with_parts(state, parts)


def flatten(state: State) -> State:
    """The flat form of any state, or of its shapes."""
    parts = {name: flatten_if_nnx(part) for name, part in _list_parts(state).items()}
    return _with_parts(state, parts)


def is_flat(state: State) -> bool:
    """Whether a state has a flat part, which one without NNX objects never has."""
    return any(isinstance(part, FlatTree) for part in _list_parts(state).values())


def accept_flat_state(
    step: Callable[[Any, State, PyTree], Result],
) -> Callable[[Any, State, PyTree], Result]:
    """Lets `step(shardings, state, batch)` take a flat state too, and then return a flat one."""

    @functools.wraps(step)
    def flat_step(shardings: Any, state: State, batch: PyTree) -> Result:
        if not is_flat(state):
            return step(shardings, state, batch)

        new_state, metrics = step(shardings, unflatten(state), batch)
        return flatten(new_state), metrics

    return flat_step


def _list_parts(state: State) -> dict[str, PyTree]:
    """The parts that are flattened separately. The frozen arrays are one, because they are not donated."""
    shared = state.shared
    if not isinstance(shared, SharedEntries):
        return {"local": state.local, "shared": shared}
    return {
        "local": state.local,
        "algorithm": shared.algorithm,
        "frozen": shared.frozen,
        "mutable": shared.mutable,
    }


def _with_parts(state: State, parts: dict[str, PyTree]) -> State:
    if not isinstance(state.shared, SharedEntries):
        return State(state.step, parts["shared"], parts["local"])
    shared = state.shared._replace(
        algorithm=parts["algorithm"], frozen=parts["frozen"], mutable=parts["mutable"]
    )
    return State(state.step, shared, parts["local"])
