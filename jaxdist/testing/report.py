"""The result of a check: a table of the laws that hold, or an error for the first that does not."""

from typing import NamedTuple

from jaxdist.text_tables import aligned


class LawBroken(AssertionError):
    """An algorithm breaks a law. The message has the name of the law, the measurement, and a remedy.

    Attributes:
      law: the name of the law.
    """

    def __init__(self, law: str, text: str) -> None:
        super().__init__(f"{law}: {text}")
        self.law = law


LawBroken.__module__ = "jaxdist.testing"


class Held(NamedTuple):
    """A law that holds.

    Attributes:
      law: the name of the law.
      measured: the measurement, in words.
    """

    law: str
    measured: str


class Report(NamedTuple):
    """The result of `jd.testing.check`; its `str` is a table.

    Attributes:
      name: the name of the algorithm.
      workers: the number of workers.
      laws: the laws that hold, in the order in which they were checked.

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
