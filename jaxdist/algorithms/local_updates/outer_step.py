"""The common part of all algorithms whose workers take local steps and synchronize periodically.

An algorithm describes its outer step once, as an `OuterStep`. Both its `update` and the step that the sites
of `jd.Joint` take together are built from it.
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
from jaxdist.communication.reduction import Robust
from jaxdist.type_aliases import Params, PyTree
from jaxdist.worker.precision import upcast


def outer_step(
    inner: optax.GradientTransformation, period: int, step: Callable[[PyTree, Any], Any]
) -> OuterStep:
    """An outer step that updates `shared.params`, from which all workers take their next local steps.

    Args:
      inner: the local optimizer. The local state must have the fields `params` and `inner`.
      period: local steps from one outer step to the next.
      step: `step(mean, shared)` -> the next `shared`, from the mean model delta.
    """

    def update(grads: Params, state: State, *, key: jax.Array, **loss_args: Any) -> State:
        x, inner_state = apply(inner, grads, state.local.inner, state.local.params, **loss_args)
        return with_local(state, params=x, inner=inner_state)._replace(step=state.step + 1)

    def restart(shared: PyTree, state: State) -> State:
        return with_local(state, params=shared.params)._replace(shared=shared)

    def with_schedules(numbers: list[jax.Array], state: State) -> State:
        inner_state = with_schedule_numbers(inner, state.local.params, state.local.inner, numbers)
        return with_local(state, inner=inner_state)

    return OuterStep(
        period,
        update=update,
        displacement=lambda state: model_delta(state.shared.params, state.local.params),
        agreed=lambda state: state.shared,
        step=step,
        restart=restart,
        schedules=lambda state: schedule_numbers(inner, state.local.params, state.local.inner),
        with_schedules=with_schedules,
    )


def with_aggregator(rounds: OuterStep, aggregator: Robust | None) -> OuterStep:
    """Lets a robust aggregator combine the messages of the sites; its center is kept in `shared.residual`."""
    if aggregator is None or not aggregator.remembers:
        return rounds._replace(reducer=aggregator)
    return rounds._replace(
        reducer=aggregator,
        step=lambda mean, shared: rounds.step(mean, shared._replace(residual=mean)),
    )


def with_local(state: State, **fields: PyTree) -> State:
    """Replaces some fields of `state.local`."""
    return state._replace(local=worker.vary(state.local._replace(**fields)))


def model_delta(z: Params, x: Params) -> Params:
    """z - x in at least float32: the difference of nearby bfloat16 numbers has few significant bits."""
    return jax.tree.map(lambda z, x: z - x.astype(z.dtype), upcast(z), x)
