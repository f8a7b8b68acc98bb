"""Questions about a whole jaxpr. A primitive that `table.py` does not know makes the answer unknown."""

import enum
import os
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist.jaxprs.table import DRAWS, HOST_CALLS, KERNELS, is_known, name_of
from jaxdist.jaxprs.traversal import equations, nested

JAX_FOLDER = os.path.dirname(jax.__file__) + os.sep
OWN_FOLDER = os.path.dirname(os.path.dirname(__file__)) + os.sep


class Answer(enum.Enum):
    """An answer has no truth value, so that each caller has to decide what an unknown one means."""

    NO, UNKNOWN, YES = range(3)

    def __bool__(self) -> bool:
        raise AssertionError("compare an Answer with Answer.YES or Answer.NO")


def _has_derivative(equation: Any) -> bool:
    return any(
        jnp.issubdtype(getattr(x.aval, "dtype", float), jnp.inexact) for x in equation.outvars
    )


def contains(
    program: Any, is_one: Callable[[Any], Any], may_hide: Callable[[Any], Any] = _has_derivative
) -> Answer:
    """Whether a jaxpr has such an equation; `may_hide` says whether an unknown one could stand for it."""
    if any(map(is_one, equations(program))):
        return Answer.YES
    outside = equations(program, lambda x: not name_of(x).startswith(KERNELS))
    return Answer.UNKNOWN if any(not is_known(x) and may_hide(x) for x in outside) else Answer.NO


def has_nonlinear_gradient(program: Any) -> Answer:
    """Whether the gradient of a mean of this loss over workers can differ from the mean of their gradients.

    A `jax.custom_vjp` may clip or quantize what it is given. In dtypes with less range than float32, the
    smaller cotangents of a mean may underflow.
    """

    def is_one(equation: Any) -> bool:
        kinds = (x.aval.dtype for x in equation.outvars if hasattr(x.aval, "dtype"))
        is_narrow = any(
            jnp.issubdtype(x, jnp.floating) and jnp.finfo(x).minexp > -126 for x in kinds
        )
        return is_narrow or name_of(equation) == "custom_vjp_call"

    return contains(program, is_one)


def has_custom_derivative(program: Any, trusted: str = JAX_FOLDER) -> Answer:
    """Whether a jaxpr has a custom derivative from outside JAX and the `trusted` folder."""

    def is_one(equation: Any) -> bool:
        return name_of(equation).startswith(("custom_vjp", "custom_jvp")) and not all(
            str(x.jaxpr.debug_info.func_filename).startswith((JAX_FOLDER, trusted))
            for x in nested(equation)
        )

    return contains(program, is_one)


def calls_host(program: Any) -> Answer:
    """Whether a jaxpr has a callback or prints."""
    return contains(program, lambda x: name_of(x) in HOST_CALLS, lambda x: x.effects)


def draws_numbers(program: Any) -> bool:
    """Whether a jaxpr is known to draw random numbers."""
    return any(name_of(equation) in DRAWS for equation in equations(program))


def has_unbounded_time(program: Any) -> Answer:
    """Whether the duration of a jaxpr does not follow from its shapes."""
    return contains(program, lambda x: name_of(x) in ("while", "pure_callback", "io_callback"))
