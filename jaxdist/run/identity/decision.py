"""Decides from a list of differences whether a run continues, by the table in docs/reference/resuming.md."""

import enum
from collections.abc import Iterable

from jaxdist.run.identity.difference import Difference, Kind


class Answer(enum.IntEnum):
    """What happens to a start, from the mildest answer to the strictest."""

    ACCEPT = enum.auto()
    WARN = enum.auto()
    REJECT = enum.auto()


class Situation(enum.IntEnum):
    """The run, and the way in which it is started. Each situation is a column of the table."""

    FORCED = 0  # Steps are left, and the user has written `resume="force"`.
    UNFINISHED = 1
    SWEPT = 2  # Steps are left, and a sweep compares the run with others.
    UNEVALUATED = 3  # No step is left, but the last evaluation has failed.
    FINISHED = 4


ACCEPT, WARN, REJECT = Answer

# fmt: off
ANSWERS = {
    #                 forced  unfinished  swept   unevaluated  finished
    Kind.MONITORING: (ACCEPT, ACCEPT,     ACCEPT, ACCEPT,      ACCEPT),
    Kind.EXECUTION:  (ACCEPT, ACCEPT,     ACCEPT, ACCEPT,      ACCEPT),
    Kind.LENGTH:     (ACCEPT, ACCEPT,     ACCEPT, ACCEPT,      ACCEPT),
    Kind.UNCOMPARED: (ACCEPT, ACCEPT,     ACCEPT, ACCEPT,      ACCEPT),
    Kind.SOURCE:     (WARN,   REJECT,     REJECT, REJECT,      REJECT),
    Kind.EVALUATION: (WARN,   WARN,       REJECT, WARN,        REJECT),
    Kind.STEERING:   (WARN,   REJECT,     REJECT, WARN,        REJECT),
    Kind.RESULT:     (WARN,   REJECT,     REJECT, REJECT,      REJECT),
    Kind.AGREEMENT:  (REJECT, REJECT,     REJECT, REJECT,      REJECT),
    Kind.TOO_SHORT:  (REJECT, REJECT,     REJECT, REJECT,      REJECT),
}
# fmt: on


def decide(differences: Iterable[Difference], situation: Situation) -> Answer:
    """Takes the strictest answer to any single difference.

    >>> longer = Difference("steps", Kind.LENGTH, "steps was 10 and is 20")
    >>> other_seed = Difference("seed", Kind.RESULT, "seed was 0 and is 1")
    >>> [decide(x, Situation.UNFINISHED).name for x in ([longer], [longer, other_seed])]
    ['ACCEPT', 'REJECT']
    """
    return max((ANSWERS[x.kind][situation] for x in differences), default=ACCEPT)
