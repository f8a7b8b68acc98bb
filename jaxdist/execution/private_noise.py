"""The Gaussian noise of DP-SGD, as a scaled sum of several draws.

JAX's float32 normal numbers end at 5.2 standard deviations. A sum beyond that would prove that a record was
in it, and with little noise this is far likelier than delta. A sum of draws has longer tails. The secure mode
of Opacus takes four; `tests/dp_sgd/test_noise.py` computes the delta of one, four and eight.
"""

import math
from collections.abc import Callable

import jax
from jax import lax

from jaxdist.dp_sgd.libraries import jax_privacy
from jaxdist.type_aliases import Params
from jaxdist.utils.per_array import Stacks
from jaxdist.worker import layout

DRAWS = 8


def add_noise(
    total: Params, key: jax.Array, *, deviation: jax.Array, constrain: Callable[[Params], Params]
) -> Params:
    """Adds noise of a standard deviation to each number; `constrain` keeps the result sharded."""
    # XLA takes half a second to compile the noise of an array, so small ones are stacked. The devices of a
    # worker find the layout of an array by its path, which a stack lacks.
    leaves, structure = jax.tree.flatten(total)
    stacks = Stacks(leaves, is_allowed=not layout.axes())

    def add_draw(index: jax.Array, noisy: list[jax.Array]) -> list[jax.Array]:
        privatizer = jax_privacy().noise_addition.gaussian_privatizer(
            stddev=deviation / math.sqrt(DRAWS), prng_key=jax.random.fold_in(key, index)
        )
        noisy, _ = privatizer.update(noisy, privatizer.init(noisy))
        return jax.tree.leaves(constrain(structure.unflatten(noisy))) if layout.axes() else noisy

    return structure.unflatten(
        stacks.unstack(lax.fori_loop(0, DRAWS, add_draw, stacks.stack(leaves)))
    )
