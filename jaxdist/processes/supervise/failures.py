"""Counts the failures of a job, and decides when a restart no longer helps."""

from dataclasses import dataclass

from jaxdist.processes.supervise import diagnosis

FIRST_PAUSE_SECONDS = 0.5
LONGEST_PAUSE_SECONDS = 60.0


@dataclass
class Failures:
    """The failures in a row without a new checkpoint.

    Attributes:
      max_restarts: the most failures after which the job still restarts (`--max-restarts`).
      step: the newest checkpoint at the last start, or -1 if there was none.
      count: the number of failures in a row.
      error_key: identifies the last error, if it was reported.

    Example:
      >>> failures = Failures(max_restarts=1)
      >>> lost = diagnosis.AttemptEnd(137, "process 1 died of SIGKILL", True)
      >>> failures.add(lost, 7), failures.add(lost, 7)
      ('', '2 failures without a new checkpoint (--max-restarts 1)')
    """

    max_restarts: int
    step: int = -1
    count: int = 0
    error_key: diagnosis.ErrorKey | None = None

    def add(self, end: diagnosis.AttemptEnd, step: int) -> str:
        """Counts a failure; returns why the job should not restart, or an empty text.

        Args:
          end: how the attempt has ended.
          step: the newest checkpoint.
        """
        is_same_error = end.error_key is not None and end.error_key == self.error_key
        self.error_key = end.error_key
        if step > self.step:
            self.count = 0
        self.count += 1
        self.step = step

        if is_same_error:
            return "the same error at the same step twice"
        if self.count > self.max_restarts:
            limit = f"--max-restarts {self.max_restarts}"
            return f"{self.count} failures without a new checkpoint ({limit})"
        return ""

    def record_checkpoint(self, step: int) -> None:
        """Notes a new checkpoint of an attempt that did not fail."""
        if step > self.step:
            self.step = step
            self.count = 0


def backoff_seconds(failures: int) -> float:
    """The pause before a restart, after this many failures in a row without a new checkpoint.

    >>> [backoff_seconds(failures) for failures in (1, 2, 3, 4, 20)]
    [0.0, 0.5, 1.0, 2.0, 60.0]
    """
    if failures == 1:
        return 0.0
    return min(FIRST_PAUSE_SECONDS * 2 ** (failures - 2), LONGEST_PAUSE_SECONDS)
