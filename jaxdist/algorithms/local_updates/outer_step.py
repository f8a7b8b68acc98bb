"""What methods have in common whose workers take local steps, and meet after every so many.

A method describes its outer step once, as an `OuterStep`. Its `update` is made of these parts, and so is the
step that several jobs take together (`jd.Joint`).
"""

from collections.abc import Callable
from typing import Any

import jax
import optax

from jaxdist import worker
from jaxdist.algorithms.base import OuterStep, State, apply
from jaxdist.algorithms.local_updates.schedule_state import (
    schedule_numbers,
    with_schedule_numbers,
)
from jaxdist.reduction import Robust
from jaxdist.type_aliases import Params, PyTree
from jaxdist.worker.precision import widened


def outer_step(
    inner: optax.GradientTransformation, period: int, step: Callable[[PyTree, Any], Any]
) -> OuterStep:
    """The outer step of shared `params`, from which all workers take the next steps of `inner`.

    Args:
      inner: the local rule; the local state has its state as `inner`, and `params`.
      period: local steps from one outer step to the next.
      step: `step(mean displacement, shared)` -> the next `shared`.
    """

    def update(grads: Params, state: State, *, key: Any, **loss: Any) -> State:
        x, inner_state = apply(inner, grads, state.local.inner, state.local.params, **loss)
        return with_local(state, params=x, inner=inner_state)._replace(step=state.step + 1)

    def restart(shared: Any, state: State) -> State:
        return with_local(state, params=shared.params)._replace(shared=shared)

    def with_schedules(numbers: list[jax.Array], state: State) -> State:
        x, old = state.local.params, state.local.inner
        return with_local(state, inner=with_schedule_numbers(inner, x, old, numbers))

    return OuterStep(
        period,
        update=update,
        displacement=lambda state: displacement(state.shared.params, state.local.params),
        agreed=lambda state: state.shared,
        step=step,
        restart=restart,
        schedules=lambda state: schedule_numbers(inner, state.local.params, state.local.inner),
        with_schedules=with_schedules,
    )


def guarded(parts: OuterStep, rule: Robust | None) -> OuterStep:
    """The outer step of jobs whose messages a robust rule combines; its center is `shared.residual`."""
    if rule is None or not rule.remembers:
        return parts._replace(reducer=rule)
    return parts._replace(
        reducer=rule, step=lambda mean, shared: parts.step(mean, shared._replace(residual=mean))
    )


def with_local(state: State, **fields: PyTree) -> State:
    """The state with other values in some fields of this worker's own part."""
    return state._replace(local=worker.vary(state.local._replace(**fields)))


def displacement(z: Params, x: Params) -> Params:
    """z - x in at least float32: the difference of nearby bfloat16 numbers has few significant bits."""
    return jax.tree.map(lambda z, x: z - x.astype(z.dtype), widened(z), x)
