"""Passes frozen arrays around jitted programs, so that a device holds them once.

A jitted function copies every argument that it returns, unless the argument is donated. So these wrappers
never return a frozen array from a program, and never donate one, since other models may share it.
"""

import operator
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.adapter.split_model import Layout, SplitModel
from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.partition import frozen_entries, with_frozen
from jaxdist.processes.global_arrays import whole_array
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils.keys import is_key

SAMPLED = 4096  # elements by which two arrays are compared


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


def differ(given: list[Any], state: State) -> bool:
    """Whether the frozen arrays of a state are others than these, as after `--init-from` another model.

    It compares a random sample of each array, because the device may have no room for a second copy. An
    incomplete list, from a function that computes some of the arrays, counts as equal.
    """
    held = jax.tree.leaves(frozen_entries(state))
    if len(given) != len(held):
        return False
    pairs = [
        (x, y) for x, y in zip(given, held, strict=True) if x is not y and y.size and not is_key(y)
    ]
    return not all(np.array_equal(_sample(x, y), _sample(y, y)) for x, y in pairs)


def _sample(x: Any, like: jax.Array) -> np.ndarray:
    """The bytes of some elements, in the dtype of another array."""
    draw = np.random.default_rng(0)
    places = tuple(draw.integers(0, length, SAMPLED, np.int32) for length in like.shape)
    taken = (
        whole_array(jax.jit(operator.getitem)(x, places))
        if isinstance(x, jax.Array)
        else np.asarray(x)[places]
    )
    return np.ravel(taken).astype(like.dtype).view(np.uint8)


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
