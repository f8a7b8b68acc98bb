"""Passes frozen arrays around jitted programs, so that a device holds them once.

A jitted function copies every argument that it returns, unless the argument is donated. So these wrappers
never return a frozen array from a program, and never donate one, since other models may share it.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jaxdist.adapter.split_model import Layout, SplitModel
from jaxdist.algorithms.base import State
from jaxdist.features.partition import frozen_entries, with_frozen
from jaxdist.type_aliases import Params, PyTree


class Changing(NamedTuple):
    """A split model without its frozen arrays; the layout is None if all arrays are trained."""

    trained: PyTree
    mutable: PyTree = None
    layout: Layout | None = None

    def joined(self, frozen: PyTree) -> Params:
        """The split model with these frozen arrays."""
        return self.layout.join(self.trained, frozen, self.mutable) if self.layout else self.trained


def apart(model: Params) -> tuple[Changing, PyTree]:
    """The arrays of a split model that change, and the frozen ones."""
    if not isinstance(model, SplitModel):
        return Changing(model), {}
    trained, frozen, mutable = model.parts()
    return Changing(trained, mutable, model.layout), frozen


def is_in(tree: State | Params) -> bool:
    """Whether a state or a split model has frozen arrays."""
    return bool(
        jax.tree.leaves(frozen_entries(tree) if isinstance(tree, State) else apart(tree)[1])
    )


def sharing(read: Callable[[State], Params]) -> Callable[[State], Params]:
    """Wraps a program that reads a model from a state, so that the model has the state's frozen arrays.

    If it reads the models of all workers, the frozen arrays have no worker axis.
    """
    changing = jax.jit(lambda state: apart(read(state))[0])

    def shared(state: State) -> Params:
        return changing(state).joined(frozen_entries(state)) if is_in(state) else read(state)

    return shared


def copied(model: Params) -> Params:
    """The same split model with its own copy of the frozen arrays."""
    changing, frozen = apart(model)
    return changing.joined(_copy(frozen)) if jax.tree.leaves(frozen) else model


_copy = jax.jit(partial(jax.tree.map, jnp.copy))


def donating_the_rest(
    update: Callable[..., tuple[State, Any]], shardings_of: Callable[[State], Any]
) -> Callable[..., tuple[State, Any]]:
    """Jits a function that updates a state, and donates all of the state but its frozen arrays.

    Args:
      update: `update(shardings, state, *args)` returns the new state and another result.
      shardings_of: returns the static `shardings` of a state.

    Returns:
      A function of the state and `args`.
    """

    @partial(jax.jit, static_argnums=0, donate_argnums=1)
    def stepped(shardings: Any, rest: State, frozen: PyTree, *args: Any) -> tuple[State, Any]:
        new, result = update(shardings, with_frozen(rest, frozen), *args)
        return with_frozen(new, {}), result

    def call(state: State, *args: Any) -> tuple[State, Any]:
        frozen = frozen_entries(state)
        new, result = stepped(shardings_of(state), with_frozen(state, {}), frozen, *args)
        return with_frozen(new, frozen), result

    return call
