"""Which checkpoints of a run are kept: the newest, every n-th step, the best by a metric."""

from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple

from jaxdist.errors import Refused
from jaxdist.utils.arguments import check_count


class Keep(NamedTuple):
    """Which checkpoints of a run to keep; the others are removed once a newer one is on disk and verified.

    Attributes:
      newest: how many of the newest to keep; with two or more, a run survives a damaged checkpoint.
      every: also keep checkpoints whose step is a multiple of this.
      best: the metric that chooses the best model, for example `"valid/loss"`. The run saves whenever it
        improves, and keeps that checkpoint. Early stopping, `jd.Plateau`, sweeps and reports use it too.

    Example:
      >>> Keep(newest=2, every=100, best="test/accuracy")
      Keep(newest=2, every=100, best='test/accuracy')
    """

    newest: int = 2
    every: int | None = None
    best: str | None = None


def check_keep(keep: object) -> Keep:
    """Checks the value of `Experiment.keep`; returns it with its numbers as ints.

    Raises:
      Refused: it is not a `Keep`, or one of its numbers is not positive.
    """
    if not isinstance(keep, Keep):
        raise Refused(
            f"keep={keep!r}: expected a jd.checkpoint.Keep; write jd.checkpoint.Keep(newest=2)"
        )
    newest = check_count("keep.newest", keep.newest)
    every = None if keep.every is None else check_count("keep.every", keep.every)
    return Keep(newest, every, keep.best)


def select_steps(
    keep: Keep,
    steps: Sequence[int],
    *,
    scores: Mapping[int, float],
    better: Literal["higher", "lower", ""] = "",
) -> set[int]:
    """The steps to keep.

    Args:
      keep: the retention policy.
      steps: the steps of all checkpoints, oldest first.
      scores: the values of the metric `keep.best`, by step; among equal values the newest step is the best.
      better: whether higher or lower values are better.

    Example:
      >>> scores = {10: 0.5, 20: 0.9, 30: 0.7, 40: 0.6}
      >>> keep = Keep(newest=1, best="test/auc")
      >>> sorted(select_steps(keep, [10, 20, 30, 40], scores=scores, better="higher"))
      [20, 40]
      >>> sorted(select_steps(Keep(newest=1, every=20), [10, 20, 30, 40], scores={}))
      [20, 40]
    """
    retained_steps = {*steps[-keep.newest :]}
    if keep.every is not None:
        retained_steps |= {step for step in steps if step % keep.every == 0}

    scored_steps = [step for step in steps if step in scores]
    if keep.best is not None and scored_steps:
        sign = 1 if better == "higher" else -1
        retained_steps.add(max(scored_steps, key=lambda step: (sign * scores[step], step)))
    return retained_steps
