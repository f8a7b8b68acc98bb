"""Evaluates optax schedules, such as the learning rate, at the steps of a run, to record them."""

from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdist.algorithms.optax_tools.spikes import SkipSpikesState
from jaxdist.errors import Refused
from jaxdist.execution.gradient_report import RATE
from jaxdist.type_aliases import PyTree, Schedule

BLOCK_STEPS = 1024


def check_schedules(schedules: object) -> None:
    """Checks `Experiment.schedules`.

    Raises:
      Refused: it is not a mapping of names to functions of the step that return one number.
    """
    if not isinstance(schedules, Mapping) or not all(
        isinstance(name, str) and name and "/" not in name and callable(schedule)
        for name, schedule in schedules.items()
    ):
        raise Refused(
            f"schedules={schedules!r}: expected a dict of names, without a slash, and optax schedules; write "
            'schedules={"learning_rate": schedule}'
        )
    for name, schedule in schedules.items():
        _check_number(name, schedule)


def _check_number(name: str, schedule: Schedule) -> None:
    """Traces a schedule, as it will be called for the first report."""

    def value(count: jax.Array) -> jax.Array:
        rate = schedule(count)
        number = isinstance(rate, int | float | np.number | np.ndarray | jax.Array)
        if not number or np.shape(rate) != () or not jnp.isrealobj(rate):
            raise Refused(
                f"the schedule {name!r} returned {rate!r} for a step: expected one number; write for example "
                f'schedules={{"{name}": optax.cosine_decay_schedule(0.1, 1000)}}'
            )
        return jnp.asarray(rate)

    jax.eval_shape(value, jax.ShapeDtypeStruct((), jnp.int32))


def is_paused_by_spikes(schedules: Mapping[str, Schedule], state: PyTree) -> bool:
    """Whether the recorded learning rate lags behind the steps by the metric `skipped_steps`.

    That metric adds up all `jd.skip_spikes` of a state, so there must be only one, around a schedule.
    """
    guards = _find_states(state, SkipSpikesState)
    return RATE in schedules and len(guards) == 1 and _has_schedule(guards[0])


def may_pause_rate(schedules: Mapping[str, Schedule], state: PyTree) -> bool:
    """Whether a learning rate is recorded, and the optimizer can skip steps."""
    return RATE in schedules and bool(
        _find_states(state, optax.ApplyIfFiniteState | SkipSpikesState)
    )


def describe_paused_rate(schedules: Mapping[str, Schedule], state: PyTree) -> str:
    """A warning if skipped steps have paused a schedule, but not its records; otherwise empty."""
    guards = _find_states(state, optax.ApplyIfFiniteState)
    counts = [x.total_notfinite for x in guards if _has_schedule(x)]
    if not is_paused_by_spikes(schedules, state):
        counts += [x.skipped for x in _find_states(state, SkipSpikesState) if _has_schedule(x)]
    skipped = max((int(jnp.max(count)) for count in jax.tree.leaves(counts)), default=0)
    if not skipped:
        return ""
    return (
        f"the optimizer has skipped {skipped:,} steps, in which its schedule paused, so the recorded {RATE} "
        "is ahead of the applied one; to record that, leave it out of schedules=, and write for example "
        "optax.inject_hyperparams(optax.adam)(schedule)"
    )


def _has_schedule(state: PyTree) -> bool:
    kinds = optax.ScaleByScheduleState | optax.InjectStatefulHyperparamsState
    return bool(_find_states(state, kinds))


def _find_states(state: PyTree, kind: Any) -> list[Any]:
    return [x for x in jax.tree.leaves(state, lambda x: isinstance(x, kind)) if isinstance(x, kind)]


class ScheduleValues:
    """The values of the schedules of a run, which are computed for many steps at once.

    Example:
      >>> values = ScheduleValues({"learning_rate": lambda count: 1.0 / (1 + count)}, steps=9)
      >>> values.look_up(4), values.look_up(4, skipped=2)
      ({'learning_rate': 0.25}, {'learning_rate': 0.5})
    """

    def __init__(self, schedules: Mapping[str, Schedule], steps: int) -> None:
        self._schedules = schedules
        self._last_count = steps - 1
        # The values of each schedule for `BLOCK_STEPS` counts of updates, by the number of that block.
        self._blocks: dict[tuple[str, int], jax.Array | np.ndarray] = {}

    def prefetch(self, step: int) -> None:
        """Dispatches the programs for the steps around this one, so that a report need not start any."""
        for name in self._schedules:
            self._start_block(name, max(step - 1, 0) // BLOCK_STEPS)

    def look_up(self, step: int, *, skipped: int = 0) -> dict[str, float]:
        """The value of each schedule at a step.

        Args:
          step: counted from 1, as in the metrics of a run; optax counts updates from 0.
          skipped: the steps for which the schedule of the learning rate has paused.
        """
        values = {}
        for name in self._schedules:
            count = step - 1
            if name == RATE:
                count -= skipped
            number, offset = divmod(count, BLOCK_STEPS)
            self._start_block(name, number)
            block = np.asarray(self._blocks[name, number], np.float64)
            self._blocks[name, number] = block
            values[name] = float(block[offset])
        return values

    def _start_block(self, name: str, number: int) -> None:
        if (name, number) in self._blocks:
            return
        counts = number * BLOCK_STEPS + np.arange(BLOCK_STEPS)
        # A schedule may be undefined after the end of the run.
        valid_counts = np.minimum(counts, self._last_count).astype(np.int32)
        self._blocks[name, number] = _values(self._schedules[name], jnp.asarray(valid_counts))


@jax.jit(static_argnums=0)
def _values(schedule: Schedule, counts: jax.Array) -> jax.Array:
    return jnp.broadcast_to(
        jax.vmap(lambda count: jnp.asarray(schedule(count)))(counts), counts.shape
    )
