"""Evaluates optax schedules, such as the learning rate, at the steps of a run, to record them."""

from collections import Counter
from collections.abc import Mapping, Sequence

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.errors import Refused
from jaxdist.type_aliases import Schedule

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


class ScheduleValues:
    """The values of the schedules of a run, which are computed for many steps at once.

    Example:
      >>> values = ScheduleValues({"learning_rate": lambda count: 1.0 / (1 + count)}, steps=9)
      >>> values.look_up(4), values.look_up(4, {"learning_rate": [1]})
      ({'learning_rate': 0.25}, {'learning_rate': 0.5})
    """

    def __init__(self, schedules: Mapping[str, Schedule], steps: int) -> None:
        self._schedules = schedules
        self._last_count = steps - 1
        self._counts_per_step = dict.fromkeys(schedules, 1.0)
        # The values of each schedule for `BLOCK_STEPS` counts of updates, by the number of that block.
        self._blocks: dict[tuple[str, int], jax.Array | np.ndarray] = {}

    def prefetch(self, step: int) -> None:
        """Dispatches the programs for the steps around this one, so that a report need not start any."""
        for name in self._schedules:
            count = round(max(step - 1, 0) * self._counts_per_step[name])
            self._start_block(name, count // BLOCK_STEPS)

    def look_up(
        self, step: int, counts: Mapping[str, Sequence[int]] | None = None
    ) -> dict[str, float]:
        """The value of each schedule at a step.

        Args:
          step: counted from 1, as in the metrics of a run; optax counts updates from 0.
          counts: by the name of a schedule, those at which the workers' optimizers have evaluated it in this
            step. Any other schedule follows the step.
        """
        counts = counts or {}
        values = {}
        for name in self._schedules:
            uses = Counter(counts.get(name) or [step - 1])
            if max(uses) > self._last_count:  # A parameter server counts further.
                self._last_count = np.iinfo(np.int32).max
                self._blocks.clear()
            if step > 1:
                self._counts_per_step[name] = max(uses) / (step - 1)

            shares = {count: workers / uses.total() for count, workers in uses.items()}
            values[name] = sum(share * self._read(name, count) for count, share in shares.items())
        return values

    def _read(self, name: str, count: int) -> float:
        number, offset = divmod(count, BLOCK_STEPS)
        self._start_block(name, number)
        block = np.asarray(self._blocks[name, number], np.float64)
        self._blocks[name, number] = block
        return float(block[offset])

    def _start_block(self, name: str, number: int) -> None:
        if (name, number) in self._blocks:
            return
        counts = number * BLOCK_STEPS + np.arange(BLOCK_STEPS, dtype=np.int32)
        # A schedule may be undefined after the end of the run.
        valid_counts = np.minimum(counts, self._last_count)
        self._blocks[name, number] = _values(self._schedules[name], jnp.asarray(valid_counts))


@jax.jit(static_argnums=0)
def _values(schedule: Schedule, counts: jax.Array) -> jax.Array:
    return jnp.broadcast_to(
        jax.vmap(lambda count: jnp.asarray(schedule(count)))(counts), counts.shape
    )
