"""Finds a loss that draws the same random numbers for other examples, in every step, worker or microbatch."""

from collections.abc import Collection, Iterator, Sequence
from itertools import compress

from jaxdist.adapter.leaves import format_path
from jaxdist.execution.detectors.findings import Finding, TracedStep
from jaxdist.execution.loss.batch_axes import resize_shapes, select_examples
from jaxdist.execution.loss.carried_keys import locate_advanced_keys, locate_keys
from jaxdist.execution.loss.legacy_keys import legacy_keys
from jaxdist.jaxprs import Jaxpr, JaxprEqn, get_array_type
from jaxdist.jaxprs.editing import remove_dead_code
from jaxdist.jaxprs.questions import draws_numbers
from jaxdist.jaxprs.table import DRAWS, get_primitive_name
from jaxdist.jaxprs.traversal import propagate
from jaxdist.utils.keys import is_key

REFUSAL = "fixed_key"


def find_repeated_numbers(step: TracedStep) -> Iterator[Finding]:
    """Follows the keys that the loss draws from. Fixed numbers, such as a projection, pass."""
    program = step.trace.program
    if not draws_numbers(program):
        return
    if _draws_for_examples(step, fixed=()):
        yield Finding(
            f"{step.trace.name} draws random numbers for its examples without its key, so they are the same "
            'in every step, and dropout has one mask forever; write model.apply(params, x, rngs={"dropout": '
            "key}), or give trainer.init the module of Flax NNX itself, or the state of a Keras model",
            refusal=REFUSAL,
        )
        return

    step_position = len(program.in_avals) - 2
    if (
        step.spec.loss.is_private
        and step.spec.traced.takes_step
        and _draws_for_examples(step, fixed=[step_position])
    ):
        yield Finding(
            f"{step.trace.name} draws random numbers for its examples from the step alone, so under "
            "differential privacy they are the same for all records; draw from the key that it is given",
            refusal=REFUSAL,
        )

    layout = step.inputs.layout
    positions = locate_keys(step.weights, step.inputs)
    if layout is None or not positions:
        return

    advanced = locate_advanced_keys(program, step.trace.result, positions)
    is_flipped = legacy_keys(program, step.weights, step.inputs)
    has_workers = step.spec.workers > 1 or step.spec.first > 0
    for i, position in positions.items():
        path = format_path(layout.entries[i].path)
        is_typed = is_key(program.in_avals[position])
        is_fixed = i not in advanced and step.spec.untrained.after_update is None
        is_shared = has_workers and not (is_typed or is_flipped.get(i))
        if is_fixed and is_typed and _list_draws(program, [position]) != _list_draws(program, ()):
            yield Finding(
                f"the loss draws from {path!r} and never advances it. Each worker folds a mutable key with "
                "its index, so the readout would draw other numbers than the training; for fixed numbers, "
                f"such as random features, write frozen={path!r}, and else draw from the key of the loss",
                refusal=REFUSAL,
            )

        is_repeated = is_fixed or is_shared or step.spec.execution.accumulate > 1
        if is_repeated and _draws_for_examples(step, fixed=[position]):
            parts = "steps" if is_fixed else "parts of a batch"
            yield Finding(
                f"the loss draws random numbers for its examples from {path!r}, so they are the same in all "
                f"{parts}; draw from the key that the loss is given",
                refusal=REFUSAL,
            )


def _draws_for_examples(step: TracedStep, *, fixed: Collection[int]) -> bool:
    """Whether the loss draws more from constants and the `fixed` arguments if it gets more examples."""
    draws = _list_draws(step.trace.program, fixed)
    if not draws:
        return False
    axes, _ = select_examples(step.spec.execution.batch_axes, step.inputs.batch)
    larger = step.try_trace(step.spec, resize_shapes(step.inputs.batch, axes, times=2))
    return larger is not None and _list_draws(larger.program, fixed) != draws


def _list_draws(program: Jaxpr, fixed: Collection[int]) -> list[tuple[int, ...]]:
    """The shapes of the numbers and keys that a loss draws from constants and the `fixed` arguments."""
    is_loss = [i == 0 for i in range(len(program.out_avals))]
    loss, is_read = remove_dead_code(program, is_loss)
    numbers = []
    keys = []

    def follow(equation: JaxprEqn, is_varying: Sequence[bool]) -> bool:
        name = get_primitive_name(equation)
        if name in DRAWS and not is_varying[0]:
            numbers.append(get_array_type(equation.outvars[0]).shape)
        if name == "random_split" and not is_varying[0]:
            keys.append(get_array_type(equation.outvars[0]).shape)
        return any(is_varying)

    arguments = [i not in fixed for i in range(len(program.in_avals))]
    propagate(loss, compress(arguments, is_read), follow, empty=False, join=any)
    return [*numbers, *keys] if numbers else []
