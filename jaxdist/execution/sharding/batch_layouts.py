"""The layout of the global batch for which a function is being traced."""

import contextlib
from typing import NamedTuple

import jax
from jax.sharding import PartitionSpec


class BatchLayout(NamedTuple):
    """How the global batch of one step or evaluation is split over the user's mesh.

    Attributes:
      specs: the layout of each leaf. On explicit axes they become types.
      example_axes: the axes of a worker along which its examples are split; empty if there are none.
    """

    specs: tuple[PartitionSpec, ...] = ()
    example_axes: tuple[str, ...] = ()


# It is part of the key of JAX's tracing caches, because it changes what a model is traced to.
_LAYOUT = jax.make_user_context(BatchLayout())


def use_layout(layout: BatchLayout) -> contextlib.AbstractContextManager[None]:
    """The context in which functions are traced for a batch with this layout."""
    return _LAYOUT(layout)


def get_layout() -> BatchLayout:
    """The layout of the innermost `use_layout`; empty outside, and for batches with an axis of workers."""
    return _LAYOUT.value
