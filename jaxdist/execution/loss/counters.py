"""Keeps the means of counters exact: integers that a loss reads from its batch and returns in aux.

Other integers in aux are averaged in float32. There, adding one to a number above 2^24 changes nothing, so a
counter would stop counting.
"""

from collections.abc import Collection, Mapping
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist import worker
from jaxdist.type_aliases import PyTree


def is_integer(x: Any) -> bool:
    """Whether an array has an integer dtype; bool is not one."""
    return jnp.issubdtype(x.dtype, jnp.integer)


def names(batch: PyTree, aux: Mapping[str, Any]) -> list[str]:
    """The entries of aux with counters: integers with the same place, shape and dtype in the batch.

    >>> stats = {"mean": jnp.zeros(3), "steps": jnp.int32(5)}
    >>> names({"x": jnp.ones((8, 3)), "stats": stats}, {"stats": stats, "hits": jnp.int32(2)})
    ['stats']
    """

    def have_counters(in_batch: PyTree, in_aux: PyTree) -> bool:
        if jax.tree.structure(in_batch) != jax.tree.structure(in_aux):
            return False
        pairs = zip(jax.tree.leaves(in_batch), jax.tree.leaves(in_aux), strict=True)
        integers = [(a, b) for a, b in pairs if is_integer(b)]
        return bool(integers) and all((a.shape, a.dtype) == (b.shape, b.dtype) for a, b in integers)

    if not isinstance(batch, Mapping):
        return []
    common = set(batch) & set(aux)
    return sorted(name for name in common if have_counters(batch[name], aux[name]))


def others_as_floats(batch: PyTree, aux: Mapping[str, Any]) -> dict[str, Any]:
    """Casts the integers and booleans in aux to float32, the dtype of their mean; counters keep theirs."""
    counter_names = names(batch, aux)

    def as_float(x: Any) -> jax.Array:
        return x if jnp.issubdtype(x.dtype, jnp.inexact) else x.astype(jnp.float32)

    return {
        name: x if name in counter_names else jax.tree.map(as_float, x) for name, x in aux.items()
    }


def with_integer_means(
    names: Collection[str],
    aux: Mapping[str, Any],
    means: Mapping[str, Any],
    *,
    active: jax.Array | None = None,
) -> dict[str, Any]:
    """Replaces the float32 means of counters by their exact integer means.

    Args:
      names: the keys of aux that hold counters.
      aux: this worker's values.
      means: the means over workers of all of aux; those of integers are float32.
      active: whether this worker took part in the step; None: all did.
    """

    def mean(x: jax.Array, in_float32: jax.Array) -> jax.Array:
        return worker.integer_mean(x, active=active) if is_integer(x) else in_float32

    return {**means, **{name: jax.tree.map(mean, aux[name], means[name]) for name in names}}
