"""Runs the variant of a step whose turn it is."""

from functools import partial

import jax
import jax.numpy as jnp
from jax import lax

from jaxdist.algorithms.base import State
from jaxdist.algorithms.periodic import when
from jaxdist.execution.step import Stepped, worker_step
from jaxdist.execution.step_spec import StepSpec
from jaxdist.type_aliases import PyTree


def dispatch_step(spec: StepSpec, state: State, batch: PyTree) -> Stepped:
    """One step of one worker; with `overlap`, a `lax.switch` with one branch per variant of the step."""
    variants = spec.algorithm.variants
    if not spec.execution.overlap or variants is None:
        return worker_step(spec, state, batch)

    # Each branch sends and computes the gradient: XLA overlaps nothing across the border of a branch.
    steps = [partial(worker_step, spec, branch=branch) for branch in range(variants.size)]
    return lax.switch(variants.which(state.step), steps, state, batch)


def dispatch_in_place(spec: StepSpec, state: State, batch: PyTree) -> Stepped:
    """`dispatch_step` with a loop of at most one iteration for each variant, in place of a conditional.

    XLA copies the state that a conditional returns, and so needs memory for two.
    """
    variants = spec.algorithm.variants
    if not spec.execution.overlap or variants is None:
        return worker_step(spec, state, batch)

    def run_variant(branch: int, carry: Stepped) -> Stepped:
        old_state, _ = carry
        return worker_step(spec, old_state, batch, branch=branch)

    due_branch = jnp.clip(variants.which(state.step), 0, variants.size - 1)
    _, outputs = jax.eval_shape(partial(worker_step, spec, branch=0), state, batch)
    carry = state, jax.tree.map(jnp.zeros_like, outputs)
    for branch in range(variants.size):
        carry = when(due_branch == branch, partial(run_variant, branch), carry)
    return carry
