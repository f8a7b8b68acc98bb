"""Counts the failures of a job, and decides when a restart no longer helps."""

from dataclasses import dataclass
from typing import Any

from jaxdist.processes.supervise import diagnosis

FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS = 0.5, 60.0


@dataclass
class Failures:
    """The failures in a row without a new checkpoint.

    Attributes:
      most: the most failures after which the job still restarts (`--max-restarts`).
      step: the newest checkpoint at the last start; -1: none.
      count: the number of failures in a row.
      same: identifies the last error, if it was reported.

    Example:
      >>> failures = Failures(most=1)
      >>> lost = diagnosis.AttemptEnd(137, "process 1 died of SIGKILL", True)
      >>> failures.add(lost, 7), failures.add(lost, 7)
      ('', '2 failures without a new checkpoint (--max-restarts 1)')
    """

    most: int
    step: int = -1
    count: int = 0
    same: Any = None

    def add(self, end: diagnosis.AttemptEnd, step: int) -> str:
        """Counts a failure; returns why the job should not restart, or an empty text.

        Args:
          end: how the attempt has ended.
          step: the newest checkpoint.
        """
        again = end.same is not None and end.same == self.same
        self.count = 1 if step > self.step else self.count + 1
        self.step, self.same = step, end.same
        if again:
            return "the same error at the same step twice"
        if self.count > self.most:
            return f"{self.count} failures without a new checkpoint (--max-restarts {self.most})"
        return ""

    def saved(self, step: int) -> None:
        """Notes a new checkpoint of an attempt that did not fail."""
        if step > self.step:
            self.step, self.count = step, 0


def pause_seconds(failures: int) -> float:
    """The pause before a restart, after this many failures in a row without a new checkpoint.

    >>> [pause_seconds(failures) for failures in (1, 2, 3, 4, 20)]
    [0.0, 0.5, 1.0, 2.0, 60.0]
    """
    if failures == 1:
        return 0.0
    return min(FIRST_PAUSE_SECONDS * 2 ** (failures - 2), LONGEST_PAUSE_SECONDS)
