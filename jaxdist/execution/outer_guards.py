"""Handles an optimizer that skips steps and is wrapped around `jd.as_optax`.

Such a guard sees the gradient of one worker, so that worker alone would leave an exchange.
"""

import inspect
import traceback
import warnings

import jax
import jax.numpy as jnp

from jaxdist import worker
from jaxdist.algorithms.optax_tools.skipped_steps import all_finite
from jaxdist.type_aliases import Params
from jaxdist.worker import scope

FINITE, SPIKES = "apply_if_finite", "skip_spikes"


def skipped_by_another(grads: Params) -> jax.Array | None:
    """Whether a guard skips this step on another worker only; None without a guard, or with a warning.

    Under `jax.vmap` a worker that skips still runs the update, so the others can learn of it. On its own
    device it does not.
    """
    # An optax transformation is told nothing of those around it, so only the call stack shows them.
    callers = {
        frame.f_code.co_qualname.split(".")[0]
        for frame, _ in traceback.walk_stack(inspect.currentframe())
    }
    if not (guards := callers & {FINITE, SPIKES}) or not worker.in_scope() or worker.count() == 1:
        return None
    is_vmap = scope.current().axis not in jax.sharding.get_abstract_mesh().manual_axes
    if is_vmap and guards == {FINITE}:
        is_finite = all_finite(grads)
        return is_finite & (worker.sum((~is_finite).astype(jnp.int32)) > 0)
    warnings.warn(
        f"{max(guards)} around jd.as_optax lets one worker skip an exchange in which the others take part, "
        f"which hangs or spoils their models; put it inside: jd.all_reduce({max(guards)}(...)), or write "
        "jd.as_optax(algorithm, reduced='mean') if you have averaged the gradients",
        stacklevel=4,
    )
    return None
