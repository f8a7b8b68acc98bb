"""The consensus distance: how far the workers' parameters are from the readout."""

from collections.abc import Callable

import jax
import jax.numpy as jnp

from jaxdist.adapter.split_model import get_common_part
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils.per_array import summarize_each


def distance(points_of: Callable[[PyTree], Params], state: PyTree, readout: Params) -> jax.Array:
    """The root mean square over the workers of |x_i - readout|, where x_i are `points_of(state)`."""

    def list_common(state: PyTree, readout: Params) -> list[list[jax.Array]]:
        return [jax.tree.leaves(get_common_part(x)) for x in (points_of(state), readout)]

    def subtract(rows: jax.Array, mean: jax.Array) -> jax.Array:
        return (rows - mean[None]).astype(jnp.float32)

    def find_largest(rows: jax.Array, mean: jax.Array) -> jax.Array:
        return jnp.abs(subtract(rows, mean)).max(initial=0)

    def sum_squares(rows: jax.Array, mean: jax.Array) -> jax.Array:
        return jnp.sum(jnp.square(subtract(rows, mean) / scale)) / len(rows)

    # Scaled by the largest difference, since squares of 1e-30 and 1e30 are 0 and infinity in float32.
    largest = summarize_each(find_largest, *list_common(state, readout)).max()
    scale = jnp.where((largest > 0) & jnp.isfinite(largest), largest, 1)
    # The barrier makes XLA compute the differences again. Keeping them would need the memory of another
    # model.
    state, readout, scale = jax.lax.optimization_barrier((state, readout, scale))
    return scale * jnp.sqrt(summarize_each(sum_squares, *list_common(state, readout)).sum())
