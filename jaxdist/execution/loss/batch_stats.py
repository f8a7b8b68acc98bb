"""Detects a loss whose updates of Flax running statistics would be lost.

`nnx.merge(..., copy=True)` makes new variables at each call, and `nnx.BatchNorm` writes its statistics into
these, which nobody keeps. A Linen model that is applied with `mutable=` returns them beside its output.
"""

import contextlib
import sys
from collections.abc import Iterator, Mapping
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist.adapter.linen_collections import STATISTICS
from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree
from jaxdist.utils.patches import spy_on
from jaxdist.utils.result_warnings import warn


@contextlib.contextmanager
def written_statistics() -> Iterator[list[Any]]:
    """Collects the running statistics that models of Flax write in the block."""
    written: list[Any] = []

    def record_nnx(variable: Any, value: Any, **_: Any) -> None:
        written.append(value)

    def record_linen(scope: Any, collection: str, name: str, value: Any) -> None:
        if collection == STATISTICS:
            written.append(value)

    with contextlib.ExitStack() as stack:
        # A library that is not imported cannot be in use. Flax's own hooks for this are deprecated.
        nnx = sys.modules.get("flax.nnx")
        if nnx:
            stack.enter_context(spy_on(nnx.BatchStat, "set_value", record_nnx))
        scope = sys.modules.get("flax.core.scope")
        if scope:
            stack.enter_context(spy_on(scope.Scope, "put_variable", record_linen))
        yield written


def check_returned(name: str, written: list[Any], preserved: PyTree, trained: PyTree) -> None:
    """Warns of statistics that the loss `name` has written, unless they are kept.

    Args:
      name: the name of the loss function, for messages.
      written: the result of `written_statistics`.
      preserved: what the loss returns, and statistics that are frozen.
      trained: the parameters that are trained, which must not have the statistics.
    """
    if written and isinstance(trained, Mapping) and STATISTICS in trained:
        raise Refused(
            f"{name} updates {STATISTICS!r}, which is a collection of the parameters and would be trained "
            f'as weights; write mutable=["{STATISTICS}"], and return the updates in aux under this name'
        )

    preserved_shapes = {jnp.shape(x) for x in jax.tree.leaves(preserved)}

    def is_preserved(x: Any) -> bool:
        return any(_is_slice(jnp.shape(x), shape) for shape in preserved_shapes)

    if not all(is_preserved(x) for x in jax.tree.leaves(written)):
        warn(
            f"{name} updates the running statistics of a BatchNorm, and drops them, so that evaluations "
            f'would use those of the start; write mutable=["{STATISTICS}"], and return the updates in aux '
            "under this name; if the model nests them, use their whole path for both "
            "(docs/training/models.md). "
            f'If nothing reads them, as in a discriminator, keep them in the model with frozen="{STATISTICS}"'
        )


def _is_slice(shape: tuple[int, ...], stacked: tuple[int, ...]) -> bool:
    """Whether a shape is another without some axes, as that of one layer under `scan` or `vmap`.

    >>> _is_slice((8,), (2, 8)), _is_slice((8,), (8,)), _is_slice((8,), ())
    (True, True, False)
    """
    sizes = iter(stacked)
    return all(size in sizes for size in shape)
