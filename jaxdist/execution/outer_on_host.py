"""Keeps the outer state of a site in the pinned memory of its hosts between exchanges.

The local steps of a site neither read nor change the global model and the state of the outer optimizer. Their
program does not return these arrays, so JAX does not pass them to it. The arrays keep their shapes and their
shards, and each process holds only those of its own devices.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax

from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.compose import get_innermost
from jaxdist.algorithms.local_updates.diloco import DilocoShared
from jaxdist.algorithms.local_updates.streaming_diloco import StreamingDilocoShared
from jaxdist.execution.sharding.annotations import HOST_MEMORY
from jaxdist.type_aliases import PyTree
from jaxdist.worker import layout
from jaxdist.worker.shapes import size_bytes

# The outer state of a smaller model is not worth two transfers in each exchange.
MIN_MODEL_BYTES = layout.LARGE_BYTES


def list_outer_arrays(state: State) -> list[Any]:
    """The arrays of a site's state, or their shapes, that are on the host between exchanges."""
    shared, _ = get_innermost(state)
    if not isinstance(shared, DilocoShared | StreamingDilocoShared):
        return []  # The local steps of a federated client may read the global model.
    if size_bytes(shared.params) < MIN_MODEL_BYTES:
        return []
    return [x for x in jax.tree.leaves(shared) if x.ndim]  # Each step reports the counts.


def move_to_host(state: State) -> State:
    """The state of a site for its local steps; donates the outer state."""
    return _move(state, HOST_MEMORY)


def move_to_devices(state: State) -> State:
    """The state of a site for an exchange; donates the outer state."""
    return _move(state, "device")


def _move(state: State, memory_kind: str) -> State:
    moved = {}
    for x in list_outer_arrays(state):
        if x.sharding.memory_kind != memory_kind:
            target = x.sharding.with_memory_kind(memory_kind)
            moved[id(x)] = jax.device_put(x, target, may_alias=False).block_until_ready()
            x.delete()  # Older states still refer to it.
    if not moved:
        return state
    return state._replace(shared=jax.tree.map(lambda x: moved.get(id(x), x), state.shared))


class LocalStep(NamedTuple):
    """A jitted step that neither donates nor returns some arrays of the state, which it does not change.

    Attributes:
      jitted: takes the static shardings and structure of a state, its other leaves, these, and a batch.
      layout: `layout(state, batch)` returns the shardings.
    """

    jitted: Any
    layout: Callable[[State, PyTree], Any]

    def __call__(self, kept: Sequence[Any], state: State, batch: PyTree) -> tuple[State, Any]:
        """The next state, which has the `kept` arrays themselves, and the metrics."""
        structure, changing, constant = _split(state, kept)
        shardings = self.layout(state, batch)
        changing, metrics = self.jitted(shardings, structure, changing, constant, batch)
        return structure.unflatten(_join(changing, constant)), metrics

    def lower(self, kept: Sequence[Any], state: State, batch: PyTree) -> Any:
        """Lowers the step."""
        return self.jitted.lower(self.layout(state, batch), *_split(state, kept), batch)


def jit_local_step(
    step: Callable[[Any, State, PyTree], tuple[State, Any]],
    get_shardings: Callable[[State, PyTree], Any],
    *,
    jit: Callable[..., Any],
) -> LocalStep:
    """Jits `step(shardings, state, batch)`; the arguments are those of `jit_without_donating_frozen`."""

    @partial(jit, static_argnums=(0, 1), donate_argnums=2)
    def stepped(
        shardings: Any, structure: Any, changing: list[Any], constant: list[Any], batch: PyTree
    ) -> tuple[list[Any], Any]:
        state, metrics = step(shardings, structure.unflatten(_join(changing, constant)), batch)
        pairs = zip(jax.tree.leaves(state), changing, strict=True)
        return [None if old is None else new for new, old in pairs], metrics

    return LocalStep(stepped, get_shardings)


def _split(state: State, kept: Sequence[Any]) -> tuple[Any, list[Any], list[Any]]:
    """The structure of a state, and two lists of its leaves, each with None for those of the other."""
    leaves, structure = jax.tree.flatten(state)
    kept_ids = set(map(id, kept))
    changing = [None if id(x) in kept_ids else x for x in leaves]
    constant = [x if id(x) in kept_ids else None for x in leaves]
    return structure, changing, constant


def _join(changing: list[Any], constant: list[Any]) -> list[Any]:
    return [y if x is None else x for x, y in zip(changing, constant, strict=True)]
