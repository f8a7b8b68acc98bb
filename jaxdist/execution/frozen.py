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
from jaxdist.algorithms.features.partition import get_frozen_arrays, with_frozen
from jaxdist.processes.global_arrays import whole_array
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils.keys import is_key

SAMPLE_SIZE = 4096  # elements by which two arrays are compared


class Changing(NamedTuple):
    """A split model without its frozen arrays; the layout is None if all arrays are trained."""

    trained: PyTree
    mutable: PyTree = None
    layout: Layout | None = None

    def joined(self, frozen: PyTree) -> Params:
        """The split model with these frozen arrays."""
        if not self.layout:
            return self.trained
        return self.layout.join(self.trained, frozen, self.mutable)


def split_frozen(model: Params) -> tuple[Changing, PyTree]:
    """The arrays of a split model that change, and the frozen ones."""
    if not isinstance(model, SplitModel):
        return Changing(model), {}
    trained, frozen, mutable = model.parts()
    return Changing(trained, mutable, model.layout), frozen


def has_frozen_arrays(tree: State | Params) -> bool:
    """Whether a state or a split model has frozen arrays."""
    if isinstance(tree, State):
        frozen = get_frozen_arrays(tree)
    else:
        _, frozen = split_frozen(tree)
    return bool(jax.tree.leaves(frozen))


def wrap_to_share_frozen(read: Callable[[State], Params]) -> Callable[[State], Params]:
    """Wraps a program that reads a model from a state, so that the model has the state's frozen arrays.

    If it reads the models of all workers, the frozen arrays have no worker axis.
    """
    read_changing = jax.jit(lambda state: split_frozen(read(state))[0])

    def read_sharing(state: State) -> Params:
        if not has_frozen_arrays(state):
            return read(state)
        return read_changing(state).joined(get_frozen_arrays(state))

    return read_sharing


def copy_frozen(model: Params) -> Params:
    """The same split model with its own copy of the frozen arrays."""
    changing, frozen = split_frozen(model)
    if not jax.tree.leaves(frozen):
        return model
    return changing.joined(_copy(frozen))


_copy = jax.jit(partial(jax.tree.map, jnp.copy))


def has_other_frozen(arrays: list[Any], state: State) -> bool:
    """Whether the frozen arrays of a state are others than these, as after `--init-from` another model.

    It compares a random sample of each array, because the device may have no room for a second copy. An
    incomplete list, from a function that computes some of the arrays, counts as equal.
    """
    stored = jax.tree.leaves(get_frozen_arrays(state))
    if len(arrays) != len(stored):
        return False

    for x, y in zip(arrays, stored, strict=True):
        if x is y or y.size == 0 or is_key(y):
            continue
        if not np.array_equal(_sample(x, like=y), _sample(y, like=y)):
            return True
    return False


def _sample(x: Any, like: jax.Array) -> np.ndarray:
    """The bytes of some elements, in the dtype of another array."""
    rng = np.random.default_rng(0)
    indices = tuple(rng.integers(0, length, SAMPLE_SIZE, np.int32) for length in like.shape)
    if isinstance(x, jax.Array):
        elements = whole_array(jax.jit(operator.getitem)(x, indices))
    else:
        elements = np.asarray(x)[indices]
    return np.ravel(elements).astype(like.dtype).view(np.uint8)


def jit_without_donating_frozen(
    update: Callable[..., tuple[State, Any]],
    get_shardings: Callable[..., Any],
    *,
    jit: Callable[..., Any] = jax.jit,
) -> Callable[..., tuple[State, Any]]:
    """Jits a function that updates a state, and donates all of the state but its frozen arrays.

    Args:
      update: `update(shardings, state, *args)` returns the new state and another result.
      get_shardings: `get_shardings(state, *args)` returns the static `shardings`.
      jit: `jax.jit`, or a function like it.

    Returns:
      A function of the state and `args`.
    """

    @partial(jit, static_argnums=0, donate_argnums=1)
    def stepped(shardings: Any, rest: State, frozen: PyTree, *args: Any) -> tuple[State, Any]:
        new_state, result = update(shardings, with_frozen(rest, frozen), *args)
        return with_frozen(new_state, {}), result

    def call(state: State, *args: Any) -> tuple[State, Any]:
        frozen = get_frozen_arrays(state)
        shardings = get_shardings(state, *args)
        new_state, result = stepped(shardings, with_frozen(state, {}), frozen, *args)
        return with_frozen(new_state, frozen), result

    return call
