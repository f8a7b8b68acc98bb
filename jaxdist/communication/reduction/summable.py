"""Checks from their jaxprs that the payloads of a compressor can be averaged before they are decoded."""

import math
from typing import Any

import jax

from jaxdist import worker
from jaxdist.compress.base import Compressor
from jaxdist.errors import Refused
from jaxdist.jaxprs.table import get_primitive_name
from jaxdist.jaxprs.traversal import propagate
from jaxdist.type_aliases import PyTree
from jaxdist.utils import keys

# How a value depends on the array of a worker. An operation passes on the largest.
_EQUAL, _OWN, _NONLINEAR = range(3)
_PRODUCTS = "mul", "div", "dot_general"


def check_summable(compressor: Compressor, tree: PyTree) -> None:
    """Rejects a `decode` that multiplies two parts of a payload that differ between workers.

    The route `sum` averages each part by itself, and a product of means is not the mean of the products.
    """
    arrays = jax.tree.leaves(tree)
    if not arrays or worker.count() == 1:
        return
    largest = max(arrays, key=lambda x: math.prod(x.shape))
    like = jax.ShapeDtypeStruct(largest.shape, largest.dtype)
    try:
        with worker.forbid_messages("the compressor communicates"):
            trace_encode = jax.make_jaxpr(
                lambda x: compressor.encode(keys.key(0), x), return_shape=True
            )
            encode, payload = trace_encode(like)
            decode = jax.make_jaxpr(lambda payload: compressor.decode(payload, like))(payload)
    except Refused:
        return  # The workers may have agreed on a scale.

    sent = propagate(encode, [_OWN], _pass_on, empty=_EQUAL, join=max)
    if _NONLINEAR in propagate(decode, sent, _mark_products, empty=_EQUAL, join=max):
        raise Refused(
            f'the compressor {compressor!r} has route="sum", which decodes the mean of the payloads, but its '
            "decode is not linear in them: it uses a scale that differs between workers, so the "
            'result is not the mean of their arrays; write route="gather" or route="exchange"'
        )


def _pass_on(equation: Any, operands: list[int]) -> int:
    return max(operands, default=_EQUAL)


def _mark_products(equation: Any, operands: list[int]) -> int:
    if operands == [_OWN, _OWN] and get_primitive_name(equation) in _PRODUCTS:
        return _NONLINEAR
    return _pass_on(equation, operands)
