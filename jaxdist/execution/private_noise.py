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
    # XLA takes half a second to compile the noise of an array, so small ones are stacked.
    leaves, structure = jax.tree.flatten(total)
    stacks = Stacks(leaves)

    def add_draw(index: jax.Array, noisy: list[jax.Array]) -> list[jax.Array]:
        privatizer = jax_privacy().noise_addition.gaussian_privatizer(
            stddev=deviation / math.sqrt(DRAWS), prng_key=jax.random.fold_in(key, index)
        )
        noisy, _ = privatizer.update(noisy, privatizer.init(noisy))
        if not layout.axes():
            return noisy
        # The layout of an array is known by its path. A stack has none, and follows its arrays.
        constrained = constrain(structure.unflatten(stacks.unstack(noisy)))
        return stacks.replace_singles(noisy, jax.tree.leaves(constrained))

    return structure.unflatten(
        stacks.unstack(lax.fori_loop(0, DRAWS, add_draw, stacks.stack(leaves)))
    )
