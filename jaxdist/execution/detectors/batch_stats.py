"""Finds a loss whose updates of Flax running statistics would be lost.

`nnx.merge(..., copy=True)` makes new variables at each call, and `nnx.BatchNorm` writes its statistics into
these, which nobody keeps. A Linen model that is applied with `mutable=` returns them beside its output.
"""

from collections.abc import Iterator, Mapping

import jax
import jax.numpy as jnp

from jaxdist.adapter.linen_collections import STATISTICS
from jaxdist.errors import Refused
from jaxdist.execution.detectors.findings import Finding, TracedStep
from jaxdist.execution.loss.model_calls import UPDATED


def find_dropped_statistics(step: TracedStep) -> Iterator[Finding]:
    """Finds written statistics that are neither returned nor frozen, and rejects those that are trained."""
    name = step.trace.name
    written = step.trace.notes.statistics
    trained = step.weights.trained
    if written and isinstance(trained, Mapping) and STATISTICS in trained:
        raise Refused(
            f"{name} updates {STATISTICS!r}, which is a collection of the parameters and would be trained "
            f'as weights; write mutable=["{STATISTICS}"], and return the updates in aux under this name'
        )

    preserved = [step.trace.result[1]]
    layout = step.inputs.layout
    if layout is not None:
        # If the model has statistics, those among the metrics were returned under a wrong path.
        if any(entry.is_optional and entry.is_state for entry in layout.entries):
            preserved = [step.trace.result[1].get(UPDATED)]
        for i, x in layout.frozen.arrays(step.weights.frozen).items():
            if STATISTICS in layout.entries[i].path or layout.entries[i].is_state:
                preserved.append(x)

    shapes = {jnp.shape(x) for x in jax.tree.leaves(preserved)}
    if not all(any(_is_slice(x, shape) for shape in shapes) for x in written):
        yield Finding(
            f"{name} updates the running statistics of a BatchNorm, and drops them, so that evaluations "
            f'would use those of the start; write mutable=["{STATISTICS}"], and return the updates in aux '
            "under this name; if the model nests them, use their whole path for both "
            "(docs/training/models.md). "
            f'If nothing reads them, keep them in the model with frozen="{STATISTICS}"',
            refusal="model_state",
        )


def _is_slice(shape: tuple[int, ...], stacked: tuple[int, ...]) -> bool:
    """Whether a shape is another without some axes, as that of one layer under `scan` or `vmap`.

    >>> _is_slice((8,), (2, 8)), _is_slice((8,), (8,)), _is_slice((8,), ())
    (True, True, False)
    """
    sizes = iter(stacked)
    return all(size in sizes for size in shape)
