"""Passes a state with NNX objects into and out of a jitted step as flat leaves.

The user and the traced step both see the real state. Only `jax.jit` sees a `FlatTree` in place of each part
that has modules or variables. In a loop, two sets of these objects take turns: those of a donated state get
the arrays of the next step but one, if nobody refers to them by then. Otherwise Flax makes new ones.
"""

import functools
import weakref
from collections.abc import Callable
from typing import Any

from jax.core import Tracer

from jaxdist.adapter.flat_trees import FlatTree, SharedTreeDef, flatten_if_nnx, unflatten_if_flat
from jaxdist.adapter.reusable_trees import ReusableTree, make_reusable
from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.partition import SharedEntries
from jaxdist.type_aliases import PyTree

Result = tuple[State, dict[str, Any]]


class FlatStepper:
    """Calls the jitted steps of one trainer with flat states."""

    def __init__(self) -> None:
        # These three are by the name of a part. The objects of the state that the last step returned:
        self._newest: dict[str, ReusableTree] = {}
        # Those of the state that it was given, whose arrays are deleted:
        self._donated: dict[str, ReusableTree] = {}
        # A structure whose objects cannot be reused:
        self._unusable: dict[str, SharedTreeDef] = {}
        self._had_nnx_objects = False
        self._watcher: weakref.ref[Any] | None = None

    def run(
        self,
        step: Callable[[State, PyTree], Result],
        state: State,
        batch: PyTree,
        *,
        is_newest: bool,
    ) -> Result:
        """Returns `step(state, batch)`. `is_newest` tells whether the last call returned this state."""
        if is_newest and not self._had_nnx_objects:
            return step(state, batch)

        old_objects = self._newest
        self._newest = {}
        flat_parts = _flatten_parts(state, old_objects)

        self._had_nnx_objects = _has_flat_part(flat_parts)
        if not self._had_nnx_objects:
            return step(state, batch)

        new_state, metrics = step(_with_parts(state, flat_parts), batch)
        if isinstance(new_state.step, Tracer):
            return unflatten(new_state), metrics
        return self._rebuild(new_state, old_objects, flat_parts), metrics

    def flatten(self, state: State) -> State:
        """The flat form of a state, which is quickly made for the newest one."""
        return _with_parts(state, _flatten_parts(state, dict(self._newest)))

    def _rebuild(
        self, state: State, old_objects: dict[str, ReusableTree], old_parts: dict[str, PyTree]
    ) -> State:
        """Unflattens the result of a step that was called with these objects and flat parts."""
        newest = {}
        parts = _list_parts(state)
        for name, flat in parts.items():
            if not isinstance(flat, FlatTree):
                continue
            # Frozen arrays pass around the step, so the old and the new state can share their objects.
            if flat is old_parts.get(name) and name in old_objects:
                objects = old_objects.pop(name)
            else:
                objects = self._find_objects(name, flat)

            if objects is None:
                parts[name] = flat.unflatten()
            else:
                parts[name] = objects.fill(flat.leaves)
                newest[name] = objects

        self._donated = old_objects
        self._newest = newest
        # The objects hold the new arrays, whose memory must be freed when the user drops the state.
        self._watcher = weakref.ref(state.step, lambda _: newest.clear())
        return _with_parts(state, parts)

    def _find_objects(self, name: str, flat: FlatTree) -> ReusableTree | None:
        """Objects for a part that nobody else has."""
        objects = self._donated.pop(name, None)
        if objects is not None and objects.structure is flat.structure and objects.is_free():
            return objects
        if self._unusable.get(name) is flat.structure:
            return None

        objects = make_reusable(flat)
        if objects is None:
            self._unusable[name] = flat.structure
        return objects


def _flatten_parts(state: State, objects: dict[str, ReusableTree]) -> dict[str, PyTree]:
    """Flattens each part, and removes from `objects` those that are not the part's."""
    flat_parts = {}
    for name, part in _list_parts(state).items():
        flat = objects[name].read(part) if name in objects else None
        if flat is None:
            objects.pop(name, None)
            flat = flatten_if_nnx(part)
        flat_parts[name] = flat
    return flat_parts


def unflatten(state: State) -> State:
    """The real state for a flat one, with new objects. A real state is returned unchanged."""
    parts = {name: unflatten_if_flat(part) for name, part in _list_parts(state).items()}
    return _with_parts(state, parts)


def flatten(state: State) -> State:
    """The flat form of any state, or of its shapes."""
    parts = {name: flatten_if_nnx(part) for name, part in _list_parts(state).items()}
    return _with_parts(state, parts)


def accept_flat_state(
    step: Callable[[Any, State, PyTree], Result],
) -> Callable[[Any, State, PyTree], Result]:
    """Lets `step(shardings, state, batch)` take a flat state too, and then return a flat one."""

    @functools.wraps(step)
    def flat_step(shardings: Any, state: State, batch: PyTree) -> Result:
        if not _has_flat_part(_list_parts(state)):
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


def _has_flat_part(parts: dict[str, PyTree]) -> bool:
    return any(isinstance(part, FlatTree) for part in parts.values())
