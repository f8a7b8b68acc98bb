"""Reduces the results of an evaluation to sums, which the sites of `jd.Joint` can add up."""

import functools
import math
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np

from jaxdist.execution.loss import declared_metrics
from jaxdist.tasks import binary_metrics
from jaxdist.tasks.base import Evaluation, Pooling
from jaxdist.type_aliases import PyTree

# The inner edges of the histogram of logits. A bin is 0.0007 wide near zero, and 0.7 % of a larger logit.
EDGES = 0.1 * np.sinh(np.linspace(-7, 7, 2047))


def pooling_of(evaluation: Evaluation, merged: PyTree) -> Pooling | None:
    """How an evaluation is pooled, with its sums as a flat dict; None if it keeps single examples."""
    if evaluation.pooling is None and evaluation.merge != "sum":
        return None
    _, declared = declared_metrics.split(merged)
    if declared:  # A maximum and rows are values of single examples, and means do not add up.
        return None

    @functools.cache
    def examples() -> int:
        shapes = (np.shape(jax.tree.leaves(batch)[0]) for batch in evaluation.batches())
        return sum(math.prod(shape[: 1 + evaluation.per_worker]) for shape in shapes)

    summarize, compute = evaluation.pooling or Pooling(lambda merged: (examples(), merged))
    leaves, structure = jax.tree.flatten_with_path(summarize(merged)[1])
    names = [jax.tree_util.keystr(path, simple=True, separator=".") for path, _ in leaves]

    def flat(merged: PyTree) -> tuple[int, dict[str, Any]]:
        count, sums = summarize(merged)
        return count, dict(zip(names, jax.tree.leaves(sums), strict=True))

    def metrics(sums: Mapping[str, Any]) -> Mapping[str, float]:
        return (compute or evaluation.compute)(structure.unflatten([sums[name] for name in names]))

    return Pooling(flat, metrics)


def binary_sums(logits: np.ndarray, labels: np.ndarray, *, calibration_bins: int) -> dict[str, Any]:
    """A histogram of the logits of each class, and the sums of the other `binary_metrics`."""
    from scipy.special import expit

    probabilities, bins = expit(np.asarray(logits, np.float64)), np.searchsorted(EDGES, logits)
    coarse = np.minimum(np.nan_to_num(probabilities) * calibration_bins, calibration_bins - 1)
    return {
        "histograms": [np.bincount(bins[labels == x], minlength=len(EDGES) + 1) for x in (0, 1)],
        "calibration": np.bincount(coarse.astype(int), probabilities - labels, calibration_bins),
        "brier": len(labels) * binary_metrics.brier(probabilities, labels),
        "log_loss": len(labels) * binary_metrics.log_loss(logits, labels),
    }


def binary_of_sums(sums: Mapping[str, np.ndarray]) -> dict[str, float]:
    """The `binary_metrics` of `binary_sums`. For the AUC and the KS statistic, logits in one bin are ties.

    If that can move the AUC by more than 0.005, the result also has this `auc_error_bound`.

    >>> sums = binary_sums(np.array([-2, 0.5, 0.3, 3]), np.array([0, 0, 1, 1]), calibration_bins=10)
    >>> {name: round(value, 3) for name, value in binary_of_sums(sums).items()}
    {'auc': 0.75, 'ks': 0.5, 'calibration_error': 0.304, 'brier': 0.146, 'log_loss': 0.426}
    """
    count = np.sum(sums["histograms"]) or np.nan
    is_finite = np.isfinite(sums["log_loss"])
    negative, positive = (x / (is_finite * x.sum() or np.nan) for x in sums["histograms"])
    bound = float(positive @ negative / 2)
    return {
        **({"auc_error_bound": bound} if bound > 0.005 else {}),
        "auc": float(positive @ (negative.cumsum() - negative / 2)),
        "ks": float(np.abs(positive.cumsum() - negative.cumsum()).max()),
        "calibration_error": float(np.abs(sums["calibration"]).sum() / count),
        "brier": float(sums["brier"] / count),
        "log_loss": float(sums["log_loss"] / count),
    }
