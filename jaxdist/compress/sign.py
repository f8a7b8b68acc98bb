"""One bit per entry, its sign, and one scale for the array.

Bernstein et al., signSGD: Compressed Optimisation for Non-Convex Problems, ICML 2018. arXiv:1802.04434
Karimireddy et al., Error Feedback Fixes SignSGD and other Gradient Compression Schemes, ICML 2019.
arXiv:1901.09847 (the scale)
"""

from typing import Any, Literal

import jax
import jax.numpy as jnp

from jaxdist.compress import bits
from jaxdist.compress.base import Compressor, require_floating
from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree
from jaxdist.worker.flat import flatten, unflatten
from jaxdist.worker.precision import upcast


def sign(*, sign_of_zero: Literal["positive", "random"] = "positive") -> Compressor:
    """The sign of every entry, times the mean magnitude of the array.

    Payload: `bits` uint8 [ceil(size / 8)], set for the sign +1; `scale`, the mean magnitude |x|_1 / size.
    Contractive: delta is at least 1 / size, for an array with a single nonzero entry, and near 2/pi for
    normally distributed entries. (The alternative scale |x|_2 / sqrt(size) is not contractive.) Small entries
    get a large relative error: use it with error feedback.

    `jd.all_reduce` and `jd.diloco` first split an array into one part per worker, and each part has its own
    scale.

    Args:
      sign_of_zero: `"positive"` is for error feedback, which corrects it. Without error feedback, write
        `"random"`, or weights without a gradient keep drifting in one direction. It draws one sign for all
        zeros of an array.

    Raises:
      Refused: `sign_of_zero` is unknown.

    Example:
      >>> x = jnp.array([3.0, -1.0, 0.0, -4.0])
      >>> sign().decode(sign().encode(jax.random.key(0), x), x).tolist()
      [2.0, -2.0, 2.0, -2.0]
    """
    if sign_of_zero not in ("positive", "random"):
        raise Refused(f'sign_of_zero={sign_of_zero!r}: expected "positive" or "random"')

    def encode(key: jax.Array, x: jax.Array) -> PyTree:
        x = upcast(x)
        # Scaled by a power of two, which is exact, because the sum of large magnitudes could overflow.
        share = 2.0 ** -max(x.size, 1).bit_length()
        scale = (jnp.abs(x) * share).sum() / (max(x.size, 1) * share)
        if sign_of_zero == "random":
            positive = jnp.where(x == 0, jax.random.bernoulli(key), x > 0)
        else:
            positive = x >= 0
        return {"bits": bits.pack(flatten(positive.astype(jnp.uint8)), bits=1), "scale": scale}

    def decode(payload: PyTree, like: Any) -> jax.Array:
        scale = payload["scale"]
        positive = unflatten(bits.unpack(payload["bits"], bits=1, size=like.size), like.shape) > 0
        return jnp.where(positive, scale, -scale).astype(like.dtype)

    # Sites compare this name, and need not agree on the sign of zero.
    return require_floating(
        Compressor("sign()", encode, decode, False, lambda size: 1 - 1 / max(size, 1), shards=True)
    )
