"""Gives a matrix product the default algorithm where a device lacks the one that it asks for.

JAX's attention asks for `F16_F16_F32` or `BF16_BF16_F32`. XLA rejects the former on CPUs and TPUs, and the
latter on GPUs without bfloat16. The default algorithm computes such products in float32 there.
"""

import warnings
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from jaxdist.execution.rewrites.rewriter import Replacement, Rule
from jaxdist.jaxprs import JaxprEqn, Primitive, get_array_type, primitives
from jaxdist.utils.gpu_generations import lacks_bfloat16

NO_BFLOAT16 = (
    "the {} has no bfloat16, so it multiplies such numbers in float32; its tensor cores need float16: write "
    "compute_dtype=jnp.float16 and give the model that dtype, or --float16 in configs/language_model.py"
)


def choose_rules(device: object) -> dict[Primitive, Rule]:
    """The rules of `xla_rewrites` for an accelerator."""
    if getattr(device, "platform", "") == "tpu":
        return {primitives.dot_general_p: replace_float16}
    if lacks_bfloat16(device):
        return {
            primitives.dot_general_p: partial(
                _use_default_algorithm, lax.DotAlgorithmPreset.BF16_BF16_F32
            )
        }
    return {}


def replace_float16(params: dict[str, Any], *_: jax.ShapeDtypeStruct) -> Replacement | None:
    """The rule for devices without `F16_F16_F32`."""
    return _use_default_algorithm(lax.DotAlgorithmPreset.F16_F16_F32, params)


def multiplies_bfloat16(equations: Iterable[JaxprEqn]) -> bool:
    """Whether one of some equations is a matrix product in bfloat16."""
    products = (x for x in equations if x.primitive is primitives.dot_general_p)
    return any(get_array_type(x.invars[0]).dtype == jnp.bfloat16 for x in products)


def warn_of_bfloat16(device: Any, equations: Sequence[JaxprEqn]) -> list[JaxprEqn]:
    """A pass for a GPU without bfloat16, which changes nothing."""
    if multiplies_bfloat16(equations):
        warnings.warn(NO_BFLOAT16.format(device.device_kind), stacklevel=2)
    return list(equations)


def _use_default_algorithm(
    algorithm: lax.DotAlgorithmPreset, params: dict[str, Any], *_: jax.ShapeDtypeStruct
) -> Replacement | None:
    if params["precision"] != algorithm:
        return None
    return partial(primitives.dot_general_p.bind, **{**params, "precision": None})
