"""Warns of steps from which a model does not learn: skipped ones, and those after a schedule has ended."""

import math
from collections.abc import Mapping, Sequence

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdist.algorithms.asynchronous.stale_workers import ServedShared
from jaxdist.algorithms.base import Algorithm, State
from jaxdist.algorithms.features.loss_scale import get_loss_scale
from jaxdist.algorithms.features.skips import find_nodes
from jaxdist.algorithms.optax_tools.schedule_counts import find_counts, map_counts
from jaxdist.algorithms.optax_tools.skipped_steps import skips_non_finite
from jaxdist.execution.gradient_report import RATE, norm
from jaxdist.execution.loss_scaling import OVERFLOW_FIXES
from jaxdist.processes.first_process import warn_in_first_process
from jaxdist.type_aliases import PyTree

# Below this share of its largest learning rate, a run hardly learns.
STALLED_SHARE = 0.05


class LostSteps:
    """Gives each of these warnings once. It compiles when it is made, so that no report has to."""

    def __init__(self, algorithm: Algorithm, state: State, params: PyTree, *, steps: int) -> None:
        self._steps = steps
        self._has_scale = get_loss_scale(state) is not None
        # With `optax.apply_if_finite`, the user has asked to skip such steps.
        self._warns_of_loss = self._has_scale and not skips_non_finite(state)
        self._stall_warning = ""
        if algorithm.inner is not None and find_nodes(state, ServedShared) and find_counts(state):
            self._stall_warning = _describe_stalled_schedule(algorithm.inner, params, steps)

    def check_counts(self, step: int, counts: Mapping[str, Sequence[int]]) -> None:
        """Warns once the count of a schedule that ends too early is ahead of the steps."""
        if self._stall_warning and any(count > step for count in counts.get(RATE, ())):
            warn_in_first_process(self._stall_warning)
            self._stall_warning = ""

    def check_record(self, step: int, metrics: Mapping[str, float]) -> None:
        """Warns of the steps that loss scaling has skipped, unless these are its usual overflows."""
        if self._warns_of_loss and not math.isfinite(metrics.get("loss", 0)):
            self._warns_of_loss = False
            warn_in_first_process(
                f"step {step} was skipped, because its loss is not finite, which no loss scale changes; "
                "check the data of this step, and the metric overflows, which counts all skipped steps; "
                f"{OVERFLOW_FIXES}"
            )

        overflows = metrics.get("overflows", 0)
        if self._has_scale and step == self._steps and overflows > step / 2:
            warn_in_first_process(
                f"{overflows:g} of the {step} steps were skipped, because their gradients overflowed; begin "
                f"with a smaller loss_scale; if that does not help: {OVERFLOW_FIXES}"
            )


def _describe_stalled_schedule(
    optimizer: optax.GradientTransformation, params: PyTree, steps: int
) -> str:
    """A warning for an optimizer that counts pushes, if its schedule ends near zero within so many counts.

    An optimizer hides its schedule, so this compares its updates of a tiny model at several counts.
    """

    def measure_update(count: jax.Array) -> jax.Array:
        ones = jax.tree.map(lambda x: jnp.ones((2,) * x.ndim, x.dtype), params)
        state = map_counts(lambda old: count.astype(old.dtype), optimizer.init(ones))
        updates, _ = optimizer.update(ones, state, ones)
        return norm(updates)

    counts = np.append(np.linspace(0, steps, 17), min(8 * steps, 2**31 - 1)).astype(np.int32)
    try:
        with jax.transfer_guard("allow"):
            *earlier, last, later = np.asarray(jax.jit(jax.vmap(measure_update))(counts))
    except Exception:  # An optimizer that was made for certain shapes may raise any exception.
        return ""
    if last != later or not last < STALLED_SHARE * max(earlier):
        return ""
    return (
        f"the learning rate schedule ends near zero within {steps:,} updates, but a parameter server counts "
        "an update for each push of any worker, so the model stops learning before the run ends; give the "
        'algorithm schedule_unit="steps"'
    )
