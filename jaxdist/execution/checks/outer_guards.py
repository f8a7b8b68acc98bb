"""Handles the transformations of optax that are wrapped around `jd.as_optax`, or chained after it.

A guard that skips steps sees the gradient of one worker, so that worker alone would leave an exchange.
"""

import inspect
import traceback
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jaxdist import worker
from jaxdist.algorithms.optax_tools.skipped_steps import all_finite
from jaxdist.errors import Refused
from jaxdist.type_aliases import Params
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


def _changes_updates(function: Callable[..., Any], state: Any, params: Params) -> bool:
    """Whether the `update` of a transformation changes finite updates."""
    if isinstance(state, optax.ZeroNansState):
        return False
    try:
        program = jax.make_jaxpr(lambda *x: function(*x)[0])(params, state, params)
    except TypeError:  # It needs further arguments.
        return True
    return program.outvars != program.invars[: len(program.outvars)]


def _has_later_change(chain_variables: dict[str, Any], params: Params) -> bool:
    functions = chain_variables.get("update_fns", ())
    if chain_variables.get("fn") not in functions:
        return False
    start = functions.index(chain_variables["fn"]) + 1
    later = zip(functions[start:], chain_variables.get("state", ())[start:], strict=False)
    return any(_changes_updates(function, state, params) for function, state in later)


def check_not_chained(params: Params) -> None:
    """Rejects a later transformation in `optax.chain`, for updates that also synchronize the workers."""
    if any(_has_later_change(variables, params) for _, variables in _find_callers(CHAIN)):
        raise Refused(
            "optax.chain changes the updates of jd.as_optax, which also contain the averaging of the "
            "workers; put the learning rate and other transformations inside the algorithm, and project "
            "the parameters after optax.apply_updates"
        )


def skipped_by_another(grads: Params) -> jax.Array | None:
    """Whether a guard skips this step on another worker only; None without a guard.

    Under `jax.vmap` a worker that skips still runs the update, so the others can learn of it. On its own
    device it does not, so such a guard is rejected.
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

    raise Refused(
        f"{max(guards)} around jd.as_optax would let one worker skip an exchange in which the others "
        f"take part, which hangs or spoils their models; put it inside: jd.all_reduce({max(guards)}(...)), "
        "or write jd.as_optax(algorithm, reduced='mean') if you have averaged the gradients"
    )
