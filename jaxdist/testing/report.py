"""The result of the conformance checks: a table of those that passed, or an error for a failed one."""

from typing import NamedTuple

from jaxdist.utils.text_tables import aligned


class LawBroken(AssertionError):
    """A conformance check failed. The message has its name, the measurement, and a suggested fix.

    Attributes:
      law: the name of the check.
    """

    def __init__(self, law: str, text: str) -> None:
        super().__init__(f"{law}: {text}")
        self.law = law


LawBroken.__module__ = "jaxdist.testing"


class Held(NamedTuple):
    """A conformance check that passed.

    Attributes:
      law: the name of the check.
      measured: the measurement, in words.
    """

    law: str
    measured: str


class Report(NamedTuple):
    """The result of `jd.testing.check`; its `str` is a table.

    Attributes:
      name: the name of the algorithm.
      workers: the number of workers.
      laws: the checks that passed, in order.

    Example:
      >>> print(Report("all_reduce", 8, (Held("one compile", "1 program for 12 steps"),)))
      all_reduce, 8 workers
        one compile  1 program for 12 steps
    """

    name: str
    workers: int
    laws: tuple[Held, ...]

    def __str__(self) -> str:
        rows = aligned([(f"  {held.law}", held.measured) for held in self.laws])
        return f"{self.name}, {self.workers} workers\n{rows}"
