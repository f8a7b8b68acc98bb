"""Decides from a list of differences whether a run continues, by the table in docs/reference/resuming.md."""

import enum
from collections.abc import Iterable
from typing import NamedTuple

from jaxdist.run.identity.difference import Difference, Kind, Origin


class Answer(enum.IntEnum):
    """What happens to a start, from the mildest answer to the strictest."""

    ACCEPT = enum.auto()
    WARN = enum.auto()
    VERIFY = enum.auto()  # Accept it if the evaluations still give the recorded metrics.
    REJECT = enum.auto()


class Situation(enum.IntEnum):
    """The run, and the way in which it is started. Each situation is a column of the table."""

    FORCED = 0  # Steps are left, and the user has written `resume="force"`.
    UNFINISHED = 1
    SWEPT = 2  # Steps are left, and a sweep compares the run with others.
    UNEVALUATED = 3  # No step is left, but the last evaluation has failed.
    FINISHED = 4


ACCEPT, WARN, VERIFY, REJECT = Answer

# fmt: off
ANSWERS = {
    #                         forced  unfinished  swept   unevaluated  finished
    Kind.MONITORING:         (ACCEPT, ACCEPT,     ACCEPT, ACCEPT,      ACCEPT),
    Kind.EXECUTION:          (ACCEPT, ACCEPT,     ACCEPT, ACCEPT,      ACCEPT),
    Kind.LENGTH:             (ACCEPT, ACCEPT,     ACCEPT, ACCEPT,      ACCEPT),
    Kind.UNCOMPARED:         (ACCEPT, ACCEPT,     ACCEPT, WARN,        WARN),
    Kind.LOSS_METRICS:       (WARN,   WARN,       WARN,   WARN,        WARN),
    Kind.SOURCE:             (WARN,   WARN,       WARN,   REJECT,      REJECT),
    Kind.SCHEDULE:           (WARN,   WARN,       WARN,   REJECT,      REJECT),
    Kind.EVALUATION_BATCHES: (WARN,   WARN,       REJECT, WARN,        VERIFY),
    Kind.EVALUATION:         (WARN,   WARN,       REJECT, WARN,        REJECT),
    Kind.ADJUSTABLE:         (WARN,   WARN,       REJECT, REJECT,      REJECT),
    Kind.RESULT:             (WARN,   REJECT,     REJECT, REJECT,      REJECT),
    Kind.AGREEMENT:          (REJECT, REJECT,     REJECT, REJECT,      REJECT),
    Kind.TOO_SHORT:          (REJECT, REJECT,     REJECT, REJECT,      REJECT),
}
# fmt: on


class Decision(NamedTuple):
    """The answer to a start, and the differences that have led to it."""

    answer: Answer
    reasons: list[Difference]


def decide(differences: Iterable[Difference], situation: Situation) -> Decision:
    """Takes the strictest answer to any single difference.

    >>> longer = Difference("steps", Kind.LENGTH, "steps was 10 and is 20")
    >>> other_seed = Difference("seed", Kind.RESULT, "seed was 0 and is 1")
    >>> [decide(x, Situation.UNFINISHED).answer.name for x in ([longer], [longer, other_seed])]
    ['ACCEPT', 'REJECT']
    """
    answers = [(judge(difference, situation), difference) for difference in differences]
    strictest = max((answer for answer, _ in answers), default=ACCEPT)
    return Decision(strictest, [x for answer, x in answers if answer is strictest])


def judge(difference: Difference, situation: Situation) -> Answer:
    """The answer to one difference."""
    kind = difference.kind
    # A script may lower its rate and train for longer.
    if kind is Kind.RESULT and difference.origin is not Origin.DECLARED:
        kind = Kind.ADJUSTABLE

    answer = ANSWERS[kind][situation]
    if not difference.is_certain:
        return min(answer, WARN)
    return answer
