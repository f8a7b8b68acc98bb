"""The options for the length of a training and the shape of its learning rate."""

import dataclasses
import math

import jax
import optax

from jaxdist.data.stream import Stream
from jaxdist.errors import Refused
from jaxdist.run.options.defaults import list_changed_flags
from jaxdist.tasks.base import Task


@dataclasses.dataclass(frozen=True, kw_only=True)
class Schedule:
    """A length in steps or epochs, and a learning rate with a linear warm-up and a cosine decay.

    Attributes:
      steps: the number of steps
      epochs: the passes over the training data, instead of --steps
      warmup: the share of the steps in which the learning rate rises
      decay_to: the last learning rate, as a share of the peak
    """

    steps: int = 300
    epochs: float | None = None
    warmup: float = 0.1
    decay_to: float = 0.1

    def __post_init__(self) -> None:
        if not 0 <= self.warmup < 1:
            raise Refused(
                f"--warmup {self.warmup}: expected a share of the steps; write --warmup 0.1"
            )
        if not 0 <= self.decay_to < 1:
            raise Refused(f"--decay-to {self.decay_to}: expected at least 0 and less than 1")
        if self.epochs is None:
            return
        if not 0 < self.epochs < 1e9:
            raise Refused(f"--epochs {self.epochs}: expected a positive number; write --epochs 3")
        if list_changed_flags(self, "steps") and list_changed_flags(self, "epochs"):
            raise Refused(
                f"--epochs {self.epochs:g} and --steps {self.steps}: expected one of them"
            )

    def count_steps(self, task: Task, *, period: int = 1, sites: int = 1) -> int:
        """Returns the `steps` of an experiment.

        Args:
          task: gives the length of an epoch.
          period: the local steps between two outer steps. Epochs are rounded up to whole periods.
          sites: the number of sites, whose epochs would have different lengths.

        Raises:
          Refused: `steps` is no multiple of the period, or the length of an epoch is unknown.
        """
        period = max(1, period)  # The algorithm rejects a smaller one.
        # --steps replaces the epochs that a derived class has as its default.
        if self.epochs is None or list_changed_flags(self, "steps"):
            if self.steps % period:
                raise Refused(
                    f"--steps {self.steps} is not a multiple of --period {period}, so the last steps would "
                    f"not reach the model; write --steps {math.ceil(self.steps / period) * period}"
                )
            return self.steps

        if sites > 1:
            raise Refused(
                "--epochs with --sites: all sites need the same number of steps; write --steps"
            )
        periods = round(self.epochs * _count_epoch_steps(task) / period, 9)
        return period * max(1, math.ceil(periods))

    def make_learning_rate(self, peak: float, steps: int) -> optax.Schedule:
        """Returns the learning rate as a function of the step, for the result of `count_steps`."""
        # A product would round differently from the schedules of stored runs.
        end = peak / (1 / self.decay_to) if self.decay_to else 0.0
        warmup_steps = int(self.warmup * steps)
        return optax.warmup_cosine_decay_schedule(0.0, peak, warmup_steps, max(1, steps), end)


def check_written_steps(schedule: Schedule) -> None:
    """Rejects `epochs` together with `steps` that the user has written, although they are the default."""
    if schedule.epochs and not list_changed_flags(schedule, "steps"):
        raise Refused(
            f"--steps {schedule.steps} is ignored because of --epochs {schedule.epochs:g}; "
            "leave it out, or, to train for these steps, write --epochs None"
        )


def _count_epoch_steps(task: Task) -> float:
    if task.epoch_steps:
        return max(task.epoch_steps)

    stream = task.stream
    if not isinstance(stream, Stream):
        raise Refused(
            "--epochs: the length of this task's data is unknown; write --steps, or "
            "task._replace(epoch_steps=[examples / (workers * batch_size)])"
        )
    examples = sum(map(len, stream.shards)) or len(jax.tree.leaves(stream.examples)[0])
    return examples / ((stream.workers or 1) * stream.batch_size)
