"""Compressors, which encode arrays as smaller payloads and decode them."""

from collections.abc import Callable

import jax.numpy as jnp

from jaxdist.compress.base import Compressor, contractive
from jaxdist.compress.chunked import chunked_top_k
from jaxdist.compress.feedback import Feedback, PowerSGD, ef21, error_feedback, power_sgd
from jaxdist.compress.quantize import cast, int4, int8, qsgd, ternary
from jaxdist.compress.sign import sign
from jaxdist.compress.sparsify import dct_top_k, random_k, top_k

__all__ = [
    "Compressor",
    "Feedback",
    "PowerSGD",
    "cast",
    "chunked_top_k",
    "contractive",
    "dct_top_k",
    "ef21",
    "error_feedback",
    "int4",
    "int8",
    "power_sgd",
    "qsgd",
    "random_k",
    "sign",
    "ternary",
    "top_k",
]

# The compressors by name, for the tests of the invariants that all of them share.
CATALOGUE: dict[str, Callable[[], Compressor]] = {
    "cast to bfloat16": lambda: cast(jnp.bfloat16),
    "summed in bfloat16": lambda: cast(jnp.bfloat16, summed=True),
    "cast to float16": lambda: cast(jnp.float16),
    "cast to float8": lambda: cast(jnp.float8_e4m3fn),
    "int8": lambda: int8(4),
    "int4": lambda: int4(4),
    "qsgd": lambda: qsgd(4),
    "ternary": ternary,
    "sign": sign,
    "top_k": lambda: top_k(0.3),
    "random_k": lambda: random_k(0.3),
    "chunked_top_k": lambda: chunked_top_k(2, chunk=5),
    "chunked_top_k of 2 bits": lambda: chunked_top_k(3, chunk=8, bits=2),
    "dct_top_k": lambda: dct_top_k(2, chunk=4),
    "dct_top_k of blocks": lambda: dct_top_k(2, chunk=(2, 4)),
}
