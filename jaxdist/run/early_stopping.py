"""Early stopping, decided from the evaluations alone, so that a resumed run decides the same."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from jaxdist.errors import Refused
from jaxdist.storage.metric_records import Target
from jaxdist.type_aliases import MetricsRecord
from jaxdist.utils.arguments import check_count

# A stopping criterion is called as `stop(records, better)`, where `better(name)` returns "higher", "lower" or
# "".
Stop = Callable[[Sequence[MetricsRecord], Callable[[str], str]], bool]


class EarlyStopping(NamedTuple):
    """The arguments of `early_stopping`. With `follows_best`, the experiment has filled in the metric."""

    metric: str | None
    patience: int
    min_delta: float
    follows_best: bool


def early_stopping(metric: str | None = None, *, patience: int, min_delta: float = 0.0) -> Stop:
    """Ends a run when a metric has stopped improving; pass it as `Experiment(stop=...)`.

    The run is saved at that step and counts as finished. For another stopping criterion, write a function
    `stop(records, better)` -> bool. It is called after each evaluation with the metrics records of all
    that have counted, each with its `step`, and must depend only on its arguments.

    Args:
      metric: a metric with a direction, for example `"valid/loss"` or `"valid/worst_accuracy"`. None means
        that of `Keep(best=...)`. A run without `Keep(best=...)` keeps its best checkpoint by this metric.
      patience: the number of evaluations without improvement after which the run ends. Only the regular ones
        count, and only if the readout has changed since the last that counted.
      min_delta: the smallest change that counts as an improvement.

    Raises:
      Refused: when the `Experiment` is created, if the metric does not exist or has no direction.

    Example:
      >>> stop = early_stopping("test/loss", patience=2)
      >>> records = [{"step": n, "test/loss": loss} for n, loss in enumerate([3.0, 1.0, 2.0, 1.5])]
      >>> [stop(records[:n], lambda name: "lower") for n in range(1, 5)]
      [False, False, False, True]
    """
    patience = check_count("patience", patience)

    def stop(lines: Sequence[MetricsRecord], better: Callable[[str], str]) -> bool:
        if metric is None:
            raise Refused(
                'early_stopping has no metric: write keep=jd.checkpoint.Keep(best="valid/loss") in the '
                "experiment, or name the metric as its first argument"
            )
        if not (end := better(metric)):
            raise Refused(
                f"early_stopping({metric!r}): expected a metric NAME/METRIC of an evaluation with "
                'better="higher" or "lower"; write jd.early_stopping("test/accuracy", patience=5)'
            )
        sign = 1 if end == "higher" else -1
        values = [sign * line[metric] for line in lines if metric in line]
        best = 0
        for place, value in enumerate(values):
            if value > values[best] + min_delta:
                best = place
        return bool(values) and len(values) - 1 - best >= patience

    return _with_settings(stop, EarlyStopping(metric, patience, min_delta, metric is None))


def get_settings(stop: Stop | None) -> EarlyStopping | None:
    """The arguments of the `early_stopping` in a stopping criterion; None if it has none."""
    return getattr(stop, "jaxdist_settings", None)


def _with_settings(stop: Stop, settings: EarlyStopping | None) -> Stop:
    # Runs store the digest of the function and its closure, so it cannot become an instance of a class.
    vars(stop)["jaxdist_settings"] = settings
    return stop


def _inherit_settings(stop: Stop, other: Stop | None) -> Stop:
    settings = get_settings(other)
    return _with_settings(stop, settings and settings._replace(follows_best=False))


def fill_in_metric(stop: Stop | None, best: str | None) -> Stop | None:
    """Gives an `early_stopping` that names no metric that of `Keep.best`."""
    settings = get_settings(stop)
    if settings is None or not settings.follows_best or settings.metric == best:
        return stop
    stop = early_stopping(best, patience=settings.patience, min_delta=settings.min_delta)
    return _with_settings(stop, settings._replace(metric=best))


def stop_after(step: int, other: Stop | None = None) -> Stop:
    """Stops a run at its first evaluation from a step on, or when another criterion does.

    Args:
      step: the earliest step at which to stop.
      other: the stopping criterion of the config.

    Example:
      >>> stop = stop_after(20)
      >>> [stop([{"step": step}], lambda name: "") for step in (10, 20, 30)]
      [False, True, True]
    """

    def stop(lines: Sequence[MetricsRecord], better: Callable[[str], str]) -> bool:
        ended = other is not None and other(lines, better)
        return ended or (bool(lines) and lines[-1]["step"] >= step)

    return _inherit_settings(stop, other)


def stop_at(target: Target, other: Stop | None = None) -> Stop:
    """Stops a run when a metric has reached a value, or when another criterion does.

    Args:
      target: the metric and its value.
      other: the stopping criterion of the config.

    Raises:
      Refused: when the `Experiment` is created, if the metric does not exist or has no direction.
    """

    def stop(lines: Sequence[MetricsRecord], better: Callable[[str], str]) -> bool:
        if not (end := better(target.metric)):
            raise Refused(
                f"--until {target.metric}={target.value:g}: expected a metric NAME/METRIC of an evaluation "
                'with better="higher" or "lower"; write --until test/accuracy=0.95'
            )
        ended = other is not None and other(lines, better)
        return ended or bool(target._replace(end=end).first_line(lines))

    return _inherit_settings(stop, other)
