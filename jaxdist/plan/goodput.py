"""Predicts goodput: the fraction of a job's time that is useful training, when hosts fail.

A failure costs the work since the last complete save, and a restart. Saves cost time too, so that there is a
best interval between them. Failures come at random at a constant rate, also during restarts.

Daly, A higher order estimate of the optimum checkpoint interval for restart dumps, Future Generation Computer
Systems 22, 2006.
"""

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from scipy.special import lambertw

from jaxdist.plan.job import LEAST_STEP_SECONDS, Job
from jaxdist.utils.text_tables import aligned

HOUR = 3600.0
# Llama 3 had 419 unexpected interruptions in 54 days on 16,384 H100, in hosts of 8: datacenterdynamics.com,
# "Meta report details hundreds of GPU and HBM3 related interruptions to Llama 3 training run".
FAILURES_PER_HOST_HOUR = 419 / (54 * 24 * 16384 / 8)
RESTART_SECONDS, SAVE_SECONDS = 300.0, 0.5
TRUSTED_STEP_SECONDS = 1e-3  # see docs/reference/plan_reference.md


class Failures(NamedTuple):
    """How often a job fails, and what that costs.

    Attributes:
      per_hour: failures per hour of the whole job; None: `FAILURES_PER_HOST_HOUR` for each of its hosts.
      restart_seconds: the time from a failure to the next step.
      save_seconds: the time by which a save delays training. The rest of the save runs in the background.
    """

    per_hour: float | None = None
    restart_seconds: float = RESTART_SECONDS
    save_seconds: float = SAVE_SECONDS

    def of_job(self, hosts: int) -> float:
        """The failures per hour of a job with this number of hosts."""
        return hosts * FAILURES_PER_HOST_HOUR if self.per_hour is None else self.per_hour


class Goodput(NamedTuple):
    """The predicted goodput of a job.

    Attributes:
      workers: the number of workers.
      failures_per_hour: the failure rate of the whole job.
      save_every: steps between two saves in the config.
      goodput: the share of the time that is training.
      best_save_every: the steps between two saves with the highest goodput.
      best_goodput: the goodput with them.
      best_save_seconds: the time of these steps.
    """

    workers: int
    failures_per_hour: float
    save_every: int
    goodput: float
    best_save_every: int
    best_goodput: float
    best_save_seconds: float


def goodput(
    interval_seconds: float, failures: Failures, *, per_hour: float, stored_seconds: float = 0.0
) -> float:
    """The expected fraction of the time that is spent on steps that do not have to be repeated.

    Args:
      interval_seconds: the time of the steps between two saves.
      failures: what a failure costs.
      per_hour: failures per hour.
      stored_seconds: the time until a checkpoint is stored. A failure before that loses one more interval.

    Example:
      >>> failures = Failures(restart_seconds=60, save_seconds=1)
      >>> [round(goodput(minutes * 60, failures, per_hour=0.5), 3) for minutes in (1, 2, 10, 60)]
      [0.971, 0.975, 0.949, 0.764]
    """
    if not per_hour:
        return interval_seconds / (interval_seconds + failures.save_seconds)
    between = HOUR / per_hour
    lost = (failures.restart_seconds + stored_seconds) / between
    whole = (interval_seconds + failures.save_seconds) / between
    if lost + whole > 700:  # the next line would overflow
        return 0.0
    # The expected time until a whole interval and its save pass without a failure, in units of `between`.
    return interval_seconds / between / (math.exp(lost) * math.expm1(whole))


def best_interval(failures: Failures, *, per_hour: float, stored_seconds: float = 0.0) -> float:
    """The seconds between two saves with the highest goodput; infinite without failures.

    It is at least `stored_seconds`, because a save waits for the one before it.

    Example:
      It is close to sqrt(2 x the time of a save x the time between two failures).

      >>> round(best_interval(Failures(save_seconds=1), per_hour=0.5)), round((2 * 1 * 7200) ** 0.5)
      (119, 120)
    """
    if not per_hour:
        return math.inf
    between = HOUR / per_hour
    # The derivative of `goodput` is 0 where (1 - x) exp(x) = exp(-save), in units of `between`.
    x = 1 + float(lambertw(-math.exp(-1 - failures.save_seconds / between)).real)
    return max(x * between, stored_seconds)


def of_jobs(
    jobs: Sequence[Job],
    failures: Failures,
    *,
    save_every: int,
    step_seconds: Sequence[float],
    steps: int,
) -> list[Goodput]:
    """The predicted goodput of some jobs.

    Args:
      jobs: the resources that each job needs.
      failures: the rate and the cost of failures.
      save_every: steps between two saves.
      step_seconds: the time of a step of each job.
      steps: the length of the run, which is always saved at its end.
    """
    return [
        _of_job(
            job,
            failures,
            min(save_every, steps),
            seconds=max(seconds, LEAST_STEP_SECONDS),
            most=steps,
        )
        for job, seconds in zip(jobs, step_seconds, strict=True)
    ]


def is_small(step_seconds: float, steps: int, failures: Failures) -> bool:
    """Whether goodput is meaningless, because the run is shorter than a restart or its steps are too short.

    >>> [is_small(*job, Failures()) for job in ((0.1, 400), (1e-5, 10**9), (0.1, 10_000))]
    [True, True, False]
    """
    return step_seconds < TRUSTED_STEP_SECONDS or steps * step_seconds < failures.restart_seconds


def _of_job(job: Job, failures: Failures, save_every: int, *, seconds: float, most: int) -> Goodput:
    """The predicted goodput of a job with a step time of `seconds`."""
    per_hour, stored = failures.of_job(job.hosts), job.save_seconds

    def share(steps: int) -> float:
        # If saves are due faster than the storage can take them, training waits.
        interval = max(steps * seconds, stored)
        reached = goodput(interval, failures, per_hour=per_hour, stored_seconds=stored)
        return reached * steps * seconds / interval

    interval = best_interval(failures, per_hour=per_hour, stored_seconds=stored)
    best = max(1, min(math.ceil(interval / seconds), most))
    reached = share(save_every), share(best)
    return Goodput(job.workers, per_hour, save_every, reached[0], best, reached[1], best * seconds)


def table(rows: Iterable[Goodput]) -> str:
    """Formats predicted goodputs.

    >>> print(table([Goodput(64, 0.0025, 200, 0.9412, 1500, 0.9981, 720.0)]))
    workers  failures per hour  save_every  goodput  best save_every  in minutes  goodput
         64             0.0025         200   94.1 %            1,500          12   99.8 %
    """
    words = "failures per hour", "save_every", "goodput", "best save_every", "in minutes", "goodput"
    lines: list[tuple[str, ...]] = [("workers", *words)]
    for row in rows:
        minutes = row.best_save_seconds / 60
        lines.append(
            (
                f"{row.workers}",
                f"{row.failures_per_hour:.2g}",
                f"{row.save_every:,}",
                f"{row.goodput:.1%}".replace("%", " %"),
                f"{row.best_save_every:,}",
                f"{minutes:,.0f}" if minutes > 10 else f"{minutes:.2g}",
                f"{row.best_goodput:.1%}".replace("%", " %"),
            )
        )
    return aligned(lines, numbers=range(len(lines[0])))
