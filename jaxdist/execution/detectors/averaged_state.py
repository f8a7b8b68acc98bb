"""Finds model state that gradient accumulation cannot average.

Every microbatch starts from the same state, and the mean of their updates is the next state. That suits means
over the examples, such as batch statistics.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

import numpy as np

from jaxdist.adapter.leaves import format_path
from jaxdist.data.example_axes import list_lengths
from jaxdist.execution.detectors.findings import Finding, TracedStep
from jaxdist.execution.loss.batch_axes import find_axes
from jaxdist.execution.loss.loss_trace import LossTrace
from jaxdist.execution.loss.microbatch_state import Dependence, classify_updates
from jaxdist.jaxprs import Literal
from jaxdist.jaxprs.table import EXTREMES, SUMS, WRITES


def find_averaged_state(step: TracedStep) -> Iterator[Finding]:
    """Finds the mutable arrays whose updates are not means over the examples of a microbatch."""
    layout = step.inputs.layout
    execution = step.spec.execution
    if layout is None or execution.accumulate == 1:
        return

    def classify(trace: LossTrace, rows: int) -> dict[int, Dependence]:
        rule = partial(_classify_equation, rows=rows)
        return classify_updates(trace, step.weights, step.inputs, Dependence.MEAN, rule)

    axes = find_axes(execution.batch_axes, step.rows)
    rows = max(list_lengths(step.inputs.batch, axes), default=0)
    updates = classify(step.trace, rows)
    # A counter may add a constant that only happens to be the number of rows.
    has_total = Dependence.TOTAL in updates.values()
    whole_trace = step.try_trace(step.spec, step.rows) if has_total else None
    if whole_trace is not None:
        of_whole_batch = classify(whole_trace, execution.accumulate * rows)
        updates = {i: min(x, of_whole_batch.get(i, x)) for i, x in updates.items()}

    paths = {i: layout.entries[i].path for i in updates}
    spoiled = [repr(format_path(paths[i])) for i, x in updates.items() if x > Dependence.MEAN]
    if spoiled:
        yield Finding(
            f"the update of {', '.join(spoiled[:5])} is not a mean over the examples, but with accumulate "
            "the next state is the mean of the microbatches' updates; to apply them in turn, write "
            "accumulate=1 with smaller batches and optax.MultiSteps"
        )

    means = [paths[i] for i, x in updates.items() if x == Dependence.MEAN]
    variances = [format_path(path) for path in means if "var" in str(path[-1]).lower()]
    if variances and rows == 1:
        yield Finding(
            "with accumulate, each microbatch has a single example, from which batch normalization "
            f"estimates {variances[0]!r}; write a smaller accumulate, or use a layer or group norm"
        )


def _classify_equation(equation: Any, operands: Sequence[Dependence], *, rows: int) -> Dependence:
    name = equation.primitive.name
    if any(operands):
        return _classify_primitive(name, operands)
    numbers = [x.val for x in equation.invars if isinstance(x, Literal) and not np.ndim(x.val)]
    counts_examples = name == "add" and rows > 1 and any(float(np.real(x)) == rows for x in numbers)
    return Dependence.TOTAL if counts_examples else Dependence.NONE


def _classify_primitive(name: str, operands: Sequence[Dependence]) -> Dependence:
    if name in SUMS:
        return Dependence.TOTAL
    # A total as the divisor is the count of a masked mean.
    is_ratio = name == "div" and operands[1] == Dependence.MEAN
    is_write = name in WRITES and Dependence.NONE in operands
    if is_ratio or is_write or name in EXTREMES:
        return Dependence.OTHER
    is_scaled = name in ("mul", "div") and max(operands) == Dependence.TOTAL
    return Dependence.MEAN if is_scaled else max(operands)
