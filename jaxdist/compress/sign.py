"""One bit per entry, its sign, and one scale for the array.

Bernstein et al., signSGD: Compressed Optimisation for Non-Convex Problems, ICML 2018. arXiv:1802.04434
Karimireddy et al., Error Feedback Fixes SignSGD and other Gradient Compression Schemes, ICML 2019.
arXiv:1901.09847 (the scale)
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist.compress import bits
from jaxdist.compress.base import Compressor, FeedbackAwareEncoder, require_floating
from jaxdist.type_aliases import PyTree
from jaxdist.worker.flat import flatten, unflatten
from jaxdist.worker.precision import upcast


def sign() -> Compressor:
    """The sign of every entry, times the mean magnitude of the array.

    Payload: `bits` uint8 [ceil(size / 8)], set for the sign +1; `scale`, the mean magnitude |x|_1 / size.
    Contractive: delta is at least 1 / size, for an array with a single nonzero entry, and near 2/pi for
    normally distributed entries. (The alternative scale |x|_2 / sqrt(size) is not contractive.) Small entries
    get a large relative error: use it with error feedback.

    The zeros of an array get one random sign, so that weights without a gradient do not drift in one
    direction. With error feedback they get +1, which the next messages correct.

    `jd.all_reduce` and `jd.diloco` first split an array into one part per worker, and each part has its own
    scale.

    Example:
      >>> x = jnp.array([3.0, -1.0, 2.0, -4.0])
      >>> sign().decode(sign().encode(jax.random.key(0), x), x).tolist()
      [2.5, -2.5, 2.5, -2.5]
    """
    compressor = Compressor(
        "sign()", _encode, _decode, False, lambda size: 1 - 1 / max(size, 1), shards=True
    )
    plain = require_floating(compressor)
    with_feedback = require_floating(compressor._replace(encode=_encode_zeros_as_positive))
    return compressor._replace(encode=FeedbackAwareEncoder(plain.encode, with_feedback.encode))


def _encode(key: jax.Array, x: jax.Array) -> PyTree:
    return _pack(x, lambda x: jnp.where(x == 0, jax.random.bernoulli(key), x > 0))


def _encode_zeros_as_positive(key: jax.Array, x: jax.Array) -> PyTree:
    return _pack(x, lambda x: x >= 0)


def _pack(x: jax.Array, is_positive: Callable[[jax.Array], jax.Array]) -> PyTree:
    x = upcast(x)
    # Scaled by a power of two, which is exact, because the sum of large magnitudes could overflow.
    share = 2.0 ** -max(x.size, 1).bit_length()
    scale = (jnp.abs(x) * share).sum() / (max(x.size, 1) * share)
    return {"bits": bits.pack(flatten(is_positive(x).astype(jnp.uint8)), bits=1), "scale": scale}


def _decode(payload: PyTree, like: Any) -> jax.Array:
    scale = payload["scale"]
    positive = unflatten(bits.unpack(payload["bits"], bits=1, size=like.size), like.shape) > 0
    return jnp.where(positive, scale, -scale).astype(like.dtype)
