"""Decides which evaluations count for early stopping, plateaus and halving, and remembers the others."""

import bisect
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from jaxdist.run.experiment import Experiment

COUNTED = "counted_evaluations"  # The key in the `extra` of a checkpoint.


class Series(NamedTuple):
    """What has counted so far of one evaluation, such as `valid`.

    Attributes:
      counted_at: the last step at which it has counted.
      checksum: that of the readout at that step; None if it was not taken.
      changed_at: the last step at which it has counted with a changed readout.
      longest_wait: the most steps that have passed between two such steps.
      skipped: the first and the last step of each stretch in which it has not counted.
    """

    counted_at: int = 0
    checksum: int | None = None
    changed_at: int = 0
    longest_wait: int = 0
    skipped: Sequence[Sequence[int]] = ()

    def has_changed(self, checksum: int | None) -> bool:
        """Whether the readout may differ from the one that has counted last."""
        return checksum is None or checksum != self.checksum


def counts(series: Series, step: int, checksum: int | None, *, every: int, updated_at: int) -> bool:
    """Whether an evaluation is a regular one, and the readout has changed since the last that counted.

    A readout that has stood still for more than twice as long as ever before has converged. Its evaluations
    count again, or else the run would never stop.

    Args:
      series: the earlier evaluations of this name.
      step: the step of the evaluation.
      checksum: that of the readout, or None.
      every: the interval of the evaluation. A longer run would not have one after an odd last step.
      updated_at: the last step at which the readout can have learned something. After that, an EMA or the
        rounding of gossip may still move it.

    >>> series = Series(counted_at=500, checksum=7, changed_at=500, longest_wait=500)
    >>> [counts(series, 1000, checksum, every=100, updated_at=1000) for checksum in (7, 8)]
    [False, True]
    """
    is_regular = step % every == 0
    has_update = updated_at > series.counted_at
    has_converged = 0 < 2 * series.longest_wait < step - series.changed_at
    return is_regular and has_update and (series.has_changed(checksum) or has_converged)


class EvaluationCounter:
    """Applies `counts` to the evaluations of a run, alike in all processes.

    Args:
      experiment: has the intervals.
      extra: that of the checkpoint from which the run resumes.
    """

    def __init__(self, experiment: Experiment, extra: Mapping[str, Any]) -> None:
        self._experiment = experiment
        self._series = {name: Series(**fields) for name, fields in extra.get(COUNTED, {}).items()}

    def begin(self, step: int, checksum: int | None) -> None:
        """Notes the readout with which a new run starts."""
        for name in self._experiment.task.evaluations:
            self._series[name] = Series(step, checksum, changed_at=step)

    def update(
        self, step: int, names: Sequence[str], checksum: int | None, pending_steps: int
    ) -> None:
        """Decides on the evaluations that are due at a step.

        Args:
          pending_steps: the last steps whose gradients the optimizer has only accumulated.
        """
        experiment = self._experiment
        steps_since_round = step % experiment.algorithm.features.readout_period
        updated_at = step - max(steps_since_round, pending_steps)
        for name in names:
            series = self._series.get(name, Series())
            every = experiment.task.evaluations[name].every or experiment.evaluate_every
            if counts(series, step, checksum, every=every, updated_at=updated_at):
                self._series[name] = _add_counted(series, step, checksum)
            else:
                self._series[name] = _add_skipped(series, step)

    def select(self, record: Mapping[str, float]) -> dict[str, float]:
        """An evaluation record without the metrics that do not count; empty if none of them does."""
        step = int(record["step"])
        selected = {
            name: value
            for name, value in record.items()
            if not self._was_skipped(name.partition("/")[0], step)
        }
        has_lost_all = selected.keys() == {"step"} and len(record) > 1
        return {} if has_lost_all else selected

    def as_extra(self) -> dict[str, Any]:
        """What a checkpoint stores."""
        return {
            COUNTED: {
                name: {**series._asdict(), "skipped": list(series.skipped)}
                for name, series in self._series.items()
            }
        }

    def _was_skipped(self, name: str, step: int) -> bool:
        skipped = self._series.get(name, Series()).skipped
        index = bisect.bisect_right(skipped, step, key=lambda stretch: stretch[0])
        return index > 0 and step <= skipped[index - 1][1]


def _add_counted(series: Series, step: int, checksum: int | None) -> Series:
    if series.has_changed(checksum):
        longest_wait = max(series.longest_wait, step - series.changed_at)
        series = series._replace(changed_at=step, longest_wait=longest_wait)
    return series._replace(counted_at=step, checksum=checksum)


def _add_skipped(series: Series, step: int) -> Series:
    skipped = list(series.skipped)
    first_step = step
    if skipped and skipped[-1][0] > series.counted_at:
        first_step, _ = skipped.pop()
    return series._replace(skipped=[*skipped, [first_step, step]])
