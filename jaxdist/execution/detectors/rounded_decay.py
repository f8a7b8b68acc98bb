"""Finds running statistics whose decay `compute_dtype` rounds to 1."""

from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

from jaxdist.adapter.leaves import format_path
from jaxdist.execution.detectors.findings import Finding, TracedStep
from jaxdist.execution.loss.loss_trace import LossTrace
from jaxdist.execution.loss.model_calls import UPDATED
from jaxdist.jaxprs import Literal
from jaxdist.jaxprs.table import get_primitive_name
from jaxdist.jaxprs.traversal import interpret, list_bodies

# What is known of a value: it is the constant 1, or it is computed from 1 - 1 in full or in half precision.
_OTHER, _ONE, _EXACT, _SPOILED = range(4)


def find_rounded_decay(step: TracedStep) -> Iterator[Finding]:
    """Finds a mutable array whose update uses `1 - decay`, where that is exactly 0 in half precision."""
    layout = step.inputs.layout
    execution = step.spec.execution
    if layout is None or execution.compute_dtype is None or UPDATED not in step.trace.result[1]:
        return
    spoiled = _find_updates(step.trace, _SPOILED)
    uncast = step.spec._replace(execution=execution._replace(compute_dtype=None))
    uncast_trace = step.try_trace(uncast, step.inputs.batch) if spoiled else None
    if uncast_trace is not None:  # A number that is 1 without the cast too has not been rounded.
        spoiled -= _find_updates(uncast_trace, _EXACT)
    paths = [format_path(layout.entries[i].path) for i in sorted(spoiled)]
    if paths:
        yield Finding(
            f"the update of {paths[0]!r} uses a decay that is rounded to 1 in the half precision of "
            "compute_dtype, so these statistics never move or become NaN; give the layer float32 inputs, "
            "as in hk.BatchNorm(...)(x.astype(jnp.float32), is_training)",
            refusal="model_state",
        )


def _find_updates(trace: LossTrace, kind: int) -> set[int]:
    arguments = [_OTHER] * len(trace.program.in_avals)
    results = interpret(trace.program, arguments, _classify_results, _classify_constant)
    updates = jax.tree.structure(trace.result).unflatten(results)[1].get(UPDATED, {})
    return {i for i in updates if updates[i] == kind}


def _classify_constant(value: Any, aval: Any) -> int:
    is_number = aval.shape == () and jnp.issubdtype(aval.dtype, jnp.number)
    is_known = is_number and not isinstance(value, Tracer)
    return _ONE if is_known and np.asarray(value).astype(aval.dtype) == 1 else _OTHER


def _classify_results(equation: Any, operands: list[int]) -> list[int]:
    inside = list_bodies(equation, operands)
    if inside:
        ends = [interpret(*body, _classify_results, _classify_constant) for body in inside]
        if get_primitive_name(equation) == "cond":
            return [max(kinds) for kinds in zip(*ends, strict=True)]
        return ends[-1]
    if max(operands, default=_OTHER) > _ONE:
        return [max(operands)] * len(equation.outvars)

    name = get_primitive_name(equation)
    if name == "sub" and operands == [_ONE, _ONE]:
        is_half = equation.outvars[0].aval.dtype in (jnp.bfloat16, jnp.float16)
        return [_SPOILED if is_half else _EXACT]
    if name == "convert_element_type" and isinstance(equation.invars[0], Literal):
        return [_classify_constant(equation.invars[0].val, equation.outvars[0].aval)]
    return [_OTHER] * len(equation.outvars)
