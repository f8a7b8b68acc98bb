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

DRAWS = 8


def add_noise(
    total: Params, key: jax.Array, *, deviation: jax.Array, constrain: Callable[[Params], Params]
) -> Params:
    """Adds noise of a standard deviation to each number; `constrain` keeps the result sharded."""

    def add_draw(index: jax.Array, noisy: Params) -> Params:
        privatizer = jax_privacy().noise_addition.gaussian_privatizer(
            stddev=deviation / math.sqrt(DRAWS), prng_key=jax.random.fold_in(key, index)
        )
        noisy, _ = privatizer.update(noisy, privatizer.init(noisy))
        return constrain(noisy)

    return lax.fori_loop(0, DRAWS, add_draw, total)
