"""Finds a sum over an entry of the batch, such as a mask, that has more terms than float16 can count."""

import jax
import jax.numpy as jnp

from jaxdist.execution.loss.loss_trace import LossTrace
from jaxdist.execution.loss.model_calls import Weights
from jaxdist.jaxprs.table import name_of
from jaxdist.jaxprs.traversal import Sources, uses_of
from jaxdist.type_aliases import PyTree
from jaxdist.utils.result_warnings import warn

LARGEST_FLOAT16 = 65504


def warn_of_overflowing_sum(trace: LossTrace, weights: Weights, batch: PyTree) -> None:
    """Warns of such a sum. A loss that divides by it is zero, which no loss scale would notice."""
    paths = [path for path, _ in jax.tree.leaves_with_path(batch)]
    first = len(jax.tree.leaves(weights))
    arguments: list[Sources] = [None] * len(trace.program.in_avals)
    for number in range(len(paths)):
        if trace.program.in_avals[first + number].dtype == jnp.float16:
            arguments[first + number] = frozenset([number])
    if not any(arguments):
        return

    # `jnp.sum` adds in float32, and then casts its result.
    long_sums = set()
    for equation, sources in uses_of(trace.program, arguments):
        name = name_of(equation)
        if name not in ("reduce_sum", "convert_element_type"):
            continue
        (operand,) = equation.invars
        (result,) = equation.outvars
        if operand.aval.size > LARGEST_FLOAT16 * result.aval.size:
            long_sums.add(result)
        elif operand in long_sums and result.aval.dtype == jnp.float16:
            entry = jax.tree_util.keystr(paths[min(sources)], simple=True, separator="/")
            warn(
                f"{trace.name} adds up more than {LARGEST_FLOAT16:,} numbers of {entry!r} in float16, where "
                "so many ones are infinite; write "
                f"compute_dtype=jd.MixedPrecision(jnp.float16, keep_batch={entry!r})"
            )
            return
