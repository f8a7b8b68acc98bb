"""How many steps a run executes per call of a compiled program, and between two reports.

Each call costs the host up to a millisecond, as long as a small step takes. A scan over several steps needs
one call, but nothing can be recorded, evaluated, saved or stopped before it ends.
"""

import math
import time
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax

from jaxdist import data
from jaxdist.adapter.split_model import trained_part
from jaxdist.audit import jaxpr_flops
from jaxdist.execution.trainer import Trainer
from jaxdist.jaxprs.questions import Answer, has_unbounded_time
from jaxdist.processes import coordinator
from jaxdist.run.experiment import Experiment, intervals
from jaxdist.run.metrics.throughput import traced_gradient
from jaxdist.type_aliases import PyTree

# The default number of steps between two reports, and its limit.
REPORT_STEPS, MOST_REPORT_STEPS = 10, 100
# The longest time between two reports, so that the log shows a loss at least every ten seconds.
REPORT_SECONDS = 5.0
MEASURED_STEP = 2  # The first step after a start includes compilation.

# Steps with more FLOPs take at least ten milliseconds, so the cost of a call does not matter. The value for
# CPU was measured on two cores; the value for accelerators is an estimate.
LONG_STEP = {"cpu": 5e8}
LONG_STEP_ELSEWHERE = 1e12
# Updating so many parameters takes as long, even if the gradient needs few FLOPs, as that of an embedding.
MANY_PARAMETERS = {"cpu": 2.5e6}
MANY_PARAMETERS_ELSEWHERE = 3e8
# Limit for the batches of one call; several calls are prefetched.
BYTES = 32 << 20
# Limits for the steps of one call, because a run reports and stops between calls only. The second is for
# streams that may take long to make a batch.
MOST_STEPS, MOST_STEPS_OF_ANY_STREAM = 100, 10


def default_steps_per_call(
    intervals: Mapping[str, int], trainer: Trainer, params: PyTree, stream: Any, batch: PyTree
) -> int:
    """The default number of steps per call: as many as fit between evaluations and checkpoints.

    It depends on shapes and not on measured times, so that equal runs make the same calls: a step in a scan
    may round differently from a single step.

    Args:
      intervals: the interval in steps of each evaluation and checkpoint, and of reports if given, by name.
      trainer: the trainer of the run.
      params: parameters, or their shapes.
      stream: the stream of batches.
      batch: the batch of one step.
    """
    most = MOST_STEPS if isinstance(stream, data.Stream) else MOST_STEPS_OF_ANY_STREAM
    between = math.gcd(*intervals.values())
    room = BYTES // max(sum(x.nbytes for x in jax.tree.leaves(batch)), 1)
    size = max(
        (k for k in range(1, min(between, room, most) + 1) if between % k == 0),
        default=1,
    )
    if size == 1:
        return 1
    platform = trainer.mesh.devices.flat[0].platform
    updated = sum(x.size for x in jax.tree.leaves(trained_part(params))) * trainer.workers
    if updated > MANY_PARAMETERS.get(platform, MANY_PARAMETERS_ELSEWHERE):
        return 1
    gradient = traced_gradient(trainer, params, batch)
    work = jaxpr_flops.flops(gradient) * trainer.workers
    is_long = work > LONG_STEP.get(platform, LONG_STEP_ELSEWHERE)
    return 1 if is_long or has_unbounded_time(gradient) is not Answer.NO else size


def steps_of_call(number: int, *, begin: int, end: int, size: int) -> range:
    """The steps of one call. The grouping is the same wherever a run resumes.

    Args:
      number: the index of the call since the run was started or resumed.
      begin: the step at which it was started or resumed.
      end: the total number of steps.
      size: steps per call. Steps before the first and after the last multiple of `size` run one by one.

    Example:
      >>> [list(steps_of_call(i, begin=3, end=9, size=4)) for i in range(3)]
      [[3], [4, 5, 6, 7], [8]]
    """
    alone = min(-begin % size, end - begin)
    whole = (end - begin - alone) // size
    if alone <= number < alone + whole:
        first = begin + alone + (number - alone) * size
        return range(first, first + size)
    first = begin + number + (whole * (size - 1) if number >= alone else 0)
    return range(first, first + 1)


class Cadence(NamedTuple):
    """How often the host interacts with the devices.

    Attributes:
      steps_per_call: how many steps the devices execute per call.
      report_every: the number of steps between two reports.
    """

    steps_per_call: int
    report_every: int


def cadence(experiment: Experiment, trainer: Trainer, params: Any, batch: Any) -> Cadence:
    """Returns the steps per call and per report, as configured or else chosen from the cost of a step.

    Short steps are grouped into one call, with one report after each call, because a report takes the host as
    long as several such steps.
    """
    size, report = experiment.steps_per_call, report_every(experiment)
    if experiment.profile is not None:  # a trace may start and end at any step
        return Cadence(1, report)
    if size is None:
        size = default_steps_per_call(
            intervals(experiment), trainer, params, experiment.task.stream, batch
        )
    return Cadence(size, report if experiment.report_every else -(-report // size) * size)


def report_every(experiment: Experiment) -> int:
    """The number of steps between two reports, if a call has one step.

    By default a multiple of the algorithm's period, so that reports coincide with its communication. It is at
    most `save_every`, because every save makes a report.

    >>> import jaxdist as jd, optax
    >>> task = jd.tasks.digits(4)
    >>> local = jd.local_sgd(optax.sgd(0.1), period=8)
    >>> report_every(jd.Experiment(algorithm=local, task=task, steps=100, workers=4))
    16
    """
    synchronization = experiment.algorithm.synchronization
    period = synchronization.period if synchronization else 1
    if synchronization and all(
        synchronization.exchange(synchronization.start + step, experiment.workers)
        for step in range(period)
    ):
        period = 1  # the workers communicate at every step
    usual = min(period * -(-REPORT_STEPS // period), MOST_REPORT_STEPS)
    return min(experiment.report_every or usual, experiment.save_every)


def report_due(
    every: int, begin: int, *, clock: Callable[[], float] = time.monotonic
) -> Callable[[int], bool]:
    """Returns `due(step)`, which tells whether to gather the metrics of the steps before this one.

    All processes must gather at the same steps, so they agree once on how long a step takes.

    Args:
      every: the maximum number of steps between two reports.
      begin: the step that the run starts or resumes from.
      clock: `clock()` returns seconds.

    Example:
      >>> due = report_due(10, 0, clock=iter(range(0, 99, 2)).__next__)
      >>> [step for step in range(13) if due(step)]
      [0, 2, 4, 6, 8, 10, 12]
    """
    before, period = 0.0, every

    def due(step: int) -> bool:
        nonlocal before, period
        if step - begin == MEASURED_STEP - 1:
            before = clock()
        elif step - begin == MEASURED_STEP:
            lasted = coordinator.all_gather_json("seconds of a step", clock() - before)
            slowest = max(seconds or 0.0 for seconds in lasted)
            period = min(every, max(int(REPORT_SECONDS / max(slowest, 1e-9)), 1))
            if period < every:  # show the first loss at once
                return True
        return step % period == 0

    return due
