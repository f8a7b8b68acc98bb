"""The part of a state that concerns half precision: a worker's loss scale, and the user's dtypes."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple, Self

import jax
from jax.tree_util import GetAttrKey

from jaxdist.adapter.split_model import Layout
from jaxdist.algorithms.base import State
from jaxdist.type_aliases import Params, PyTree


class LossScale(NamedTuple):
    """The loss scale of one worker. All fields are int32 and begin at zero, also for an older checkpoint.

    Attributes:
      exponent: the scale is its initial value times 2 to this power.
      finite_steps: the good steps since the scale has changed, which are fewer than `GROWTH_STEPS`. So that
        stored runs keep their fields, each bad batch since the last good one adds `GROWTH_STEPS`.
      overflows: the steps that were skipped so far.
    """

    exponent: jax.Array
    finite_steps: jax.Array
    overflows: jax.Array


@jax.tree_util.register_static
@dataclass(frozen=True)
class Dtypes:
    """The dtypes in which the user sees the trained arrays that have master weights.

    Attributes:
      names: the index of each such array in the model, and the name of its dtype.
    """

    names: tuple[tuple[int, str], ...] = ()


class HiddenKey(GetAttrKey):
    """The key of a wrapped state, which adds nothing to the text of a path. Orbax takes only JAX's keys."""

    def __str__(self) -> str:
        return ""


@jax.tree_util.register_pytree_with_keys_class
class WithPrecision:
    """The whole local state, with a loss scale or the dtypes of master weights.

    The other arrays keep their attributes, their items and their paths, so that programs and checkpoints do
    not depend on the compute dtype.
    """

    def __init__(self, wrapped: PyTree, loss_scale: LossScale | None, dtypes: Dtypes) -> None:
        self.wrapped = wrapped
        self.loss_scale = loss_scale
        self.dtypes = dtypes

    def __getattr__(self, name: str) -> Any:
        if name == "wrapped" or name.startswith("__"):
            raise AttributeError(name)
        return getattr(self.wrapped, name)

    def __getitem__(self, key: Any) -> Any:
        return self.wrapped[key]

    def __iter__(self) -> Iterator[Any]:
        return iter(self.wrapped)

    def __len__(self) -> int:
        return len(self.wrapped)

    def __repr__(self) -> str:
        return f"WithPrecision({self.wrapped!r}, {self.loss_scale!r}, {self.dtypes!r})"

    def _replace(self, **fields: Any) -> Self:
        return type(self)(self.wrapped._replace(**fields), self.loss_scale, self.dtypes)

    def tree_flatten_with_keys(self) -> tuple[list[tuple[Any, Any]], Dtypes]:
        """The children of this node, for JAX."""
        return [
            (HiddenKey("algorithm"), self.wrapped),
            (GetAttrKey("loss_scale"), self.loss_scale),
        ], self.dtypes

    @classmethod
    def tree_unflatten(cls, dtypes: Dtypes, children: Any) -> Self:
        """The node with these children, for JAX."""
        return cls(*children, dtypes=dtypes)


def get_loss_scale(state: State) -> LossScale | None:
    """The loss scale of a state, if it has one."""
    return state.local.loss_scale if isinstance(state.local, WithPrecision) else None


def get_dtypes(state: State) -> Dtypes:
    """The dtypes in which the user sees the master weights of a state."""
    local = getattr(state, "local", None)
    return local.dtypes if isinstance(local, WithPrecision) else Dtypes()


def without_precision(state: State) -> State:
    """A state without its loss scale and its dtypes."""
    if isinstance(getattr(state, "local", None), WithPrecision):
        return state._replace(local=state.local.wrapped)
    return state


def with_precision(state: State, scale: LossScale | None, dtypes: Dtypes) -> State:
    """A state with this loss scale and these dtypes."""
    state = without_precision(state)
    if scale is None and not dtypes.names:
        return state
    return state._replace(local=WithPrecision(state.local, scale, dtypes))


def with_loss_scale(state: State, scale: LossScale | None) -> State:
    """A state with another loss scale, or with none."""
    return with_precision(state, scale, get_dtypes(state))


def with_dtypes(state: State, dtypes: Dtypes) -> State:
    """A state whose master weights the user sees in other dtypes."""
    return with_precision(state, get_loss_scale(state), dtypes)


def round_masters(trained: Params, layout: Layout | None, dtypes: Dtypes) -> Params:
    """The trained arrays of a model in the user's dtypes."""
    if not dtypes.names:
        return trained
    leaves, structure = jax.tree.flatten(trained)
    arrays = dict(enumerate(leaves)) if layout is None else layout.trained.arrays(trained)
    arrays |= {i: arrays[i].astype(name) for i, name in dtypes.names}
    return structure.unflatten(arrays.values()) if layout is None else layout.trained.build(arrays)
