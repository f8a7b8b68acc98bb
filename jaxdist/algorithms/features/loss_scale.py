"""The part of a state that holds a worker's dynamic loss scale; `execution/loss_scaling.py` updates it."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple, Self

import jax
from jax.tree_util import GetAttrKey

from jaxdist.algorithms.base import State
from jaxdist.type_aliases import PyTree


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


@dataclass(frozen=True)
class HiddenKey:
    """The key of a wrapped state, which adds nothing to the text of a path."""

    name: str = "algorithm"

    def __str__(self) -> str:
        return ""


@jax.tree_util.register_pytree_with_keys_class
class WithLossScale:
    """The whole local state, and a loss scale.

    The other arrays keep their attributes, their items and their paths, so that programs and checkpoints do
    not depend on the compute dtype.
    """

    def __init__(self, unscaled: PyTree, loss_scale: LossScale) -> None:
        self.unscaled = unscaled
        self.loss_scale = loss_scale

    def __getattr__(self, name: str) -> Any:
        if name == "unscaled" or name.startswith("__"):
            raise AttributeError(name)
        return getattr(self.unscaled, name)

    def __getitem__(self, key: Any) -> Any:
        return self.unscaled[key]

    def __iter__(self) -> Iterator[Any]:
        return iter(self.unscaled)

    def __len__(self) -> int:
        return len(self.unscaled)

    def __repr__(self) -> str:
        return f"WithLossScale({self.unscaled!r}, {self.loss_scale!r})"

    def _replace(self, **fields: Any) -> Self:
        return type(self)(self.unscaled._replace(**fields), self.loss_scale)

    def tree_flatten_with_keys(self) -> tuple[list[tuple[Any, Any]], None]:
        """The children of this node, for JAX."""
        return [(HiddenKey(), self.unscaled), (GetAttrKey("loss_scale"), self.loss_scale)], None

    @classmethod
    def tree_unflatten(cls, _: None, children: Any) -> Self:
        """The node with these children, for JAX."""
        return cls(*children)


def get_loss_scale(state: State) -> LossScale | None:
    """The loss scale of a state, if it has one."""
    return state.local.loss_scale if isinstance(state.local, WithLossScale) else None


def with_loss_scale(state: State, scale: LossScale | None) -> State:
    """A state with another loss scale, or with none."""
    if isinstance(getattr(state, "local", None), WithLossScale):
        state = state._replace(local=state.local.unscaled)
    return state if scale is None else state._replace(local=WithLossScale(state.local, scale))
