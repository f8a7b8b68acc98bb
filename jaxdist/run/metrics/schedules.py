"""Evaluates optax schedules, such as the learning rate, at the steps of a run, to record them."""

from collections import Counter
from collections.abc import Mapping, Sequence

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdist.algorithms.optax_tools.schedule_counts import map_counts
from jaxdist.errors import Refused
from jaxdist.execution.gradient_report import RATE, norm
from jaxdist.type_aliases import PyTree, Schedule

BLOCK_STEPS = 1024
# Below this share of its largest learning rate, a run hardly learns.
STALLED_SHARE = 0.05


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


def describe_stalled_schedule(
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


class ScheduleValues:
    """The values of the schedules of a run, which are computed for many steps at once.

    Example:
      >>> values = ScheduleValues({"learning_rate": lambda count: 1.0 / (1 + count)}, steps=9)
      >>> values.look_up(4), values.look_up(4, counts=[1])
      ({'learning_rate': 0.25}, {'learning_rate': 0.5})
    """

    def __init__(self, schedules: Mapping[str, Schedule], steps: int) -> None:
        self._schedules = schedules
        self._last_count = steps - 1
        self._counts_per_step = 1.0
        # The values of each schedule for `BLOCK_STEPS` counts of updates, by the number of that block.
        self._blocks: dict[tuple[str, int], jax.Array | np.ndarray] = {}

    def prefetch(self, step: int) -> None:
        """Dispatches the programs for the steps around this one, so that a report need not start any."""
        for name in self._schedules:
            count = max(step - 1, 0)
            if name == RATE:
                count = round(count * self._counts_per_step)
            self._start_block(name, count // BLOCK_STEPS)

    def look_up(self, step: int, counts: Sequence[int] = ()) -> dict[str, float]:
        """The value of each schedule at a step.

        Args:
          step: counted from 1, as in the metrics of a run; optax counts updates from 0.
          counts: those of the workers' optimizers before the step, at which they have evaluated the learning
            rate. Without any, the learning rate follows the step too.
        """
        if counts and max(counts) > self._last_count:  # A parameter server counts further.
            self._last_count = np.iinfo(np.int32).max
            self._blocks.clear()
        if counts and step > 1:
            self._counts_per_step = max(counts) / (step - 1)

        values = {}
        for name in self._schedules:
            uses = Counter(counts if name == RATE and counts else [step - 1])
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
