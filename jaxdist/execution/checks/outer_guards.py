"""Handles the transformations of optax that are wrapped around `jd.as_optax`, or chained after it.

A guard that skips steps sees the gradient of one worker, so that worker alone would leave an exchange.
"""

import inspect
import traceback
from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jaxdist import worker
from jaxdist.algorithms.optax_tools.skipped_steps import all_finite
from jaxdist.type_aliases import Params
from jaxdist.utils.result_warnings import warn
from jaxdist.worker import scope

FINITE = "apply_if_finite"
SPIKES = "skip_spikes"
MULTI_STEPS = "MultiSteps"
CHAIN = "chain"


def _find_callers(*names: str) -> Iterator[tuple[str, dict[str, Any]]]:
    """An optax transformation is told nothing of those around it, so only the call stack shows them."""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        name = frame.f_code.co_qualname.split(".")[0]
        if name in names:
            yield name, frame.f_locals


def _has_later_transformation(chain_variables: dict[str, Any]) -> bool:
    """Whether a chain continues with more than `optax.zero_nans`, which changes no finite update."""
    functions = chain_variables.get("update_fns", ())
    if chain_variables.get("fn") not in functions:
        return False
    later_states = chain_variables.get("state", ())[functions.index(chain_variables["fn"]) + 1 :]
    return not all(isinstance(state, optax.ZeroNansState) for state in later_states)


def warn_if_chained() -> None:
    """Warns of a later transformation in `optax.chain`, for updates that also synchronize the workers."""
    if any(_has_later_transformation(variables) for _, variables in _find_callers(CHAIN)):
        warn(
            "optax.chain changes the updates of jd.as_optax, which also contain the averaging of the "
            "workers; put the learning rate and other transformations inside the algorithm",
            stacklevel=4,
        )


def skipped_by_another(grads: Params) -> jax.Array | None:
    """Whether a guard skips this step on another worker only; None without a guard, or with a warning.

    Under `jax.vmap` a worker that skips still runs the update, so the others can learn of it. On its own
    device it does not.
    """
    guards = set()
    for name, variables in _find_callers(FINITE, SPIKES, MULTI_STEPS):
        # `optax.MultiSteps` is a guard only if it has a function that skips updates.
        skip_state = getattr(variables.get("state"), "skip_state", ())
        if name != MULTI_STEPS or jax.tree.leaves(skip_state):
            guards.add(name)
    if not guards or not worker.in_scope() or worker.count() == 1:
        return None

    is_vmap = scope.current().axis not in jax.sharding.get_abstract_mesh().manual_axes
    if is_vmap and guards == {FINITE}:
        is_finite = all_finite(grads)
        return is_finite & (worker.sum((~is_finite).astype(jnp.int32)) > 0)

    warn(
        f"{max(guards)} around jd.as_optax lets one worker skip an exchange in which the others take part, "
        f"which hangs or spoils their models; put it inside: jd.all_reduce({max(guards)}(...)), or write "
        "jd.as_optax(algorithm, reduced='mean') if you have averaged the gradients",
        stacklevel=4,
    )
    return None
