"""Runs steps under `jax_debug_nans` and `jax_debug_infs`.

JAX would repeat the step without jit, but its state is donated, and it cannot look into a `shard_map`. So the
step runs unchecked on a copy of the state, and if a result has a NaN, each worker is replayed.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.core import Tracer
from jax.sharding import Mesh

from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.partition import get_frozen_arrays, with_frozen
from jaxdist.errors import NotFinite
from jaxdist.execution import replay
from jaxdist.execution.step_spec import StepSpec
from jaxdist.type_aliases import PyTree

Step = Callable[[State, PyTree], tuple[State, dict[str, Any]]]


def is_requested(state: State) -> bool:
    """Whether the user has asked JAX to raise at a NaN or an infinity, and the step is not being traced."""
    is_on = (
        jax.debug_nans.value or jax.debug_infs.value
    )  # `jax.config.values` takes 15 microseconds.
    return is_on and not isinstance(state.step, Tracer)


def run_checked(
    spec: StepSpec, mesh: Mesh, step: Step, state: State, batch: PyTree, *, leading: int
) -> tuple[State, dict[str, Any]]:
    """Runs one step, or with `leading=1` several; the state is not donated.

    Raises:
      NotFinite: a metric or the new state has a NaN, or under `jax_debug_infs` an infinity.
    """
    if not leading:
        return _run_one(spec, mesh, step, state, batch)

    all_metrics = []
    for number in range(len(jax.tree.leaves(batch)[0])):
        with replay.without_nan_checks():
            step_batch = jax.tree.map(lambda x, number=number: x[number], batch)
        state, metrics = _run_one(spec, mesh, step, state, step_batch)
        all_metrics.append(metrics)
    return state, jax.tree.map(lambda *values: jnp.stack(values), *all_metrics)


def _run_one(
    spec: StepSpec, mesh: Mesh, step: Step, state: State, batch: PyTree
) -> tuple[State, dict[str, Any]]:
    checks = []
    if jax.config.values["jax_debug_nans"]:
        checks.append(jnp.isnan)
    if jax.config.values["jax_debug_infs"]:
        checks.append(jnp.isinf)

    with replay.without_nan_checks():
        changing = jax.tree.map(jnp.copy, with_frozen(state, {}))
        new_state, metrics = step(with_frozen(changing, get_frozen_arrays(state)), batch)
        results = {"metrics": metrics, "state": with_frozen(new_state, {})}
        invalid = _find_invalid_leaf(results, checks)
        if invalid:
            raise _explain(spec, mesh, state, batch, invalid)
    return new_state, metrics


def _find_invalid_leaf(results: dict[str, PyTree], checks: list[Callable[..., Any]]) -> str:
    """The name of the first array that fails a check; empty if none does."""
    for name, tree in results.items():
        for path, leaf in jax.tree.leaves_with_path(tree):
            is_inexact = jnp.issubdtype(leaf.dtype, jnp.inexact)
            if is_inexact and any(check(leaf).any() for check in checks):
                return f"{name}{jax.tree_util.keystr(path)}"
    return ""


def _explain(spec: StepSpec, mesh: Mesh, state: State, batch: PyTree, invalid: str) -> NotFinite:
    """The error for a step with an invalid result, which names the first worker that is to blame."""
    number = int(state.step) + 1
    if jax.process_count() > 1 or spec.loss.is_private:
        return NotFinite(f"step {number}: {invalid} is not finite")

    replayer = replay.Replayer(spec, mesh, state, batch)
    worker = replayer.find_diverged_worker()
    if worker is not None:
        cause = replayer.replay(worker, calls_eagerly=False).cause
        return NotFinite(f"step {number}: worker {worker}: {cause}", step=number, worker=worker)
    return NotFinite(
        f"step {number}: {invalid} is not finite, although the loss and the gradient of every worker are, "
        "so it comes from the optimizer, the algorithm or another result of the loss"
    )
