"""The consensus distance: how far the workers' parameters are from the readout."""

from collections.abc import Callable

import jax
import jax.numpy as jnp

from jaxdist.adapter.split_model import get_common_part
from jaxdist.type_aliases import Params, PyTree


def distance(points_of: Callable[[PyTree], Params], state: PyTree, readout: Params) -> jax.Array:
    """The root mean square over the workers of |x_i - readout|, where x_i are `points_of(state)`."""

    def apart(state: PyTree, readout: Params) -> list[jax.Array]:
        common = (jax.tree.leaves(get_common_part(x)) for x in (points_of(state), readout))
        return [(x - mean[None]).astype(jnp.float32) for x, mean in zip(*common, strict=True)]

    # Scaled by the largest difference, since squares of 1e-30 and 1e30 are 0 and infinity in float32.
    largest = jnp.stack([jnp.abs(x).max(initial=0) for x in apart(state, readout)]).max()
    scale = jnp.where((largest > 0) & jnp.isfinite(largest), largest, 1)
    # The barrier makes XLA compute the differences again. Keeping them would need the memory of another
    # model.
    state, readout, scale = jax.lax.optimization_barrier((state, readout, scale))
    squares = [jnp.sum(jnp.square(x / scale)) / len(x) for x in apart(state, readout)]
    return scale * jnp.sqrt(sum(squares))
