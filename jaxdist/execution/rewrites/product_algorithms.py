"""Gives a matrix product the default algorithm where a device lacks the one that it asks for.

JAX's attention asks for `F16_F16_F32` or `BF16_BF16_F32`. XLA rejects the former on CPUs and TPUs, and the
latter on GPUs without bfloat16. The default algorithm computes such products in float32 there.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import jax.numpy as jnp
from jax import lax

from jaxdist.jaxprs import Primitive, primitives
from jaxdist.utils import result_warnings
from jaxdist.utils.gpu_generations import lacks_bfloat16

NO_BFLOAT16 = (
    "the {} has no bfloat16, so it multiplies such numbers in float32; its tensor cores need float16: write "
    "compute_dtype=jnp.float16 and give the model that dtype, or --float16 in configs/language_model.py"
)


def rules(device: Any) -> dict[Primitive, Callable[..., Any]]:
    """The rules of `xla_rewrites` for an accelerator."""
    if getattr(device, "platform", "") == "tpu":
        return {primitives.dot_general_p: replace_float16}
    if lacks_bfloat16(device):
        return {primitives.dot_general_p: partial(_replace, lax.DotAlgorithmPreset.BF16_BF16_F32)}
    return {}


def replace_float16(options: dict[str, Any], *_: Any) -> Any:
    """The rule for devices without `F16_F16_F32`."""
    return _replace(lax.DotAlgorithmPreset.F16_F16_F32, options)


def multiplies_bfloat16(equations: Iterable[Any]) -> bool:
    """Whether one of some equations is a matrix product in bfloat16."""
    products = (x for x in equations if x.primitive is primitives.dot_general_p)
    return any(x.invars[0].aval.dtype == jnp.bfloat16 for x in products)


def warn_of_bfloat16(device: Any, equations: Sequence[Any]) -> list[Any]:
    """A pass for a GPU without bfloat16, which changes nothing."""
    if multiplies_bfloat16(equations):
        result_warnings.warn(NO_BFLOAT16.format(device.device_kind))
    return list(equations)


def _replace(algorithm: lax.DotAlgorithmPreset, options: dict[str, Any], *_: Any) -> Any:
    if options["precision"] != algorithm:
        return None
    return partial(primitives.dot_general_p.bind, **{**options, "precision": None})
