"""Finds a loss that draws the same random numbers in every step, worker or microbatch."""

from collections.abc import Iterator

import jax
import jax.numpy as jnp

from jaxdist.adapter.leaves import format_path
from jaxdist.execution.detectors.findings import Finding, TracedStep
from jaxdist.execution.loss.legacy_keys import find_drawn_sources, legacy_keys
from jaxdist.jaxprs.questions import draws_numbers
from jaxdist.jaxprs.traversal import Sources, find_read_variables
from jaxdist.utils.keys import is_key, may_be_raw_key

FIX = (
    "draw from the key that the loss is given; for fixed numbers, such as random features, write "
    "frozen={!r}"
)


def find_repeated_numbers(step: TracedStep) -> Iterator[Finding]:
    """Follows the keys that the loss draws from."""
    program = step.trace.program
    layout = step.inputs.layout
    if not draws_numbers(program):
        return
    if _has_constant_key(step):
        yield Finding(
            f"{step.trace.name} draws random numbers without its key: every worker draws the same at every "
            'step, and dropout has one mask forever; write model.apply(params, x, rngs={"dropout": key}), '
            "or give the module of Flax NNX itself to trainer.init"
        )
    if layout is None:
        return

    # The step makes a legacy key differ between workers only if that is certainly wanted.
    is_folded = legacy_keys(program, step.weights, step.inputs)
    shared = [format_path(layout.entries[i].path) for i in is_folded if not is_folded[i]]
    if shared and (step.spec.workers > 1 or step.spec.first):
        yield Finding(
            f"the loss draws from {shared[0]!r}, a key of uint32 as from jax.random.PRNGKey, so all workers "
            "draw the same numbers; begin with jax.random.key(seed), which each worker folds with its "
            f"index, or {FIX.format(shared[0])}"
        )

    arguments: list[Sources] = [None] * len(jax.tree.leaves((step.weights, step.inputs.batch)))
    for i, x in layout.mutable.arrays(step.inputs.mutable).items():
        arguments.append(frozenset([i]) if is_key(x) or may_be_raw_key(x) else frozenset())
    arguments += [None] * (len(program.in_avals) - len(arguments))
    carried = find_drawn_sources(program, arguments)
    if carried and step.spec.execution.accumulate > 1:
        path = format_path(layout.entries[min(carried)].path)
        yield Finding(
            f"the loss draws from {path!r}, so with accumulate all microbatches of a step draw the same "
            f"numbers; {FIX.format(path)}"
        )


def _has_constant_key(step: TracedStep) -> bool:
    program = step.trace.program
    *others, key = program.jaxpr.invars
    has_key = key in find_read_variables(program) or any(is_key(x.aval) for x in others)
    # Keras and JAX's legacy keys store the state of a random generator as uint32.
    if has_key or any(x.dtype == jnp.uint32 for x in jax.tree.leaves(step.inputs.mutable)):
        return False

    # The loss may make its own keys from the step, or from seeds in the batch or in its state.
    # A frozen seed gives the same numbers on purpose, as for random features.
    sources = [frozenset[int]()] * len(jax.tree.leaves(step.weights.trained))
    sources += [frozenset([0])] * (len(program.in_avals) - len(sources))
    return not find_drawn_sources(program, sources)
