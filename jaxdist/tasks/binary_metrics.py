"""Metrics of binary classifiers: AUC, KS statistic, calibration, Brier score and log loss.

Hanley and McNeil, The Meaning and Use of the Area under a Receiver Operating Characteristic (ROC) Curve,
Radiology 143, 1982.
Brier, Verification of Forecasts Expressed in Terms of Probability, Monthly Weather Review 78, 1950.
Naeini et al., Obtaining Well Calibrated Probabilities Using Bayesian Binning, AAAI 2015.
"""

from typing import Literal

import numpy as np

BETTER: dict[str, Literal["higher", "lower"]] = {
    "auc": "higher",
    "ks": "higher",
    "calibration_error": "lower",
    "brier": "lower",
    "log_loss": "lower",
}


def of_logits(
    logits: np.ndarray, labels: np.ndarray, *, calibration_bins: int = 10
) -> dict[str, float]:
    """All metrics of this file, by name.

    Args:
      logits: [examples], the log-odds of a positive example.
      labels: [examples], 1 for positive examples, 0 for negative ones.
      calibration_bins: see `calibration_error`.

    Example:
      >>> of_logits(np.array([-800.0, 800.0]), np.array([0, 1]))
      {'auc': 1.0, 'ks': 1.0, 'calibration_error': 0.0, 'brier': 0.0, 'log_loss': 0.0}
    """
    from scipy.special import expit

    # A probability near 1 is exact only in float64; ranks are taken from the logits, which do not saturate.
    probabilities = expit(np.asarray(logits, np.float64))
    return {
        "auc": auc(logits, labels),
        "ks": ks(logits, labels),
        "calibration_error": calibration_error(probabilities, labels, bins=calibration_bins),
        "brier": brier(probabilities, labels),
        "log_loss": log_loss(logits, labels),
    }


def auc(scores: np.ndarray, labels: np.ndarray) -> float:
    """The area under the ROC curve: how often a positive example scores higher than a negative one.

    Ties count half. The value is NaN if one of the classes is missing or a score is not finite.

    Args:
      scores: [examples], higher for positive examples.
      labels: [examples], 1 for positive examples, 0 for negative ones.

    Example:
      >>> auc(np.array([0.1, 0.4, 0.4, 0.8]), np.array([0, 1, 0, 1]))
      0.875
    """
    from sklearn.metrics import roc_auc_score  # slow to import

    if not _is_defined(scores, labels):
        return float("nan")
    return np.asarray(roc_auc_score(labels, scores)).item()


def ks(scores: np.ndarray, labels: np.ndarray) -> float:
    """The Kolmogorov-Smirnov statistic: the largest distance between the distributions of both classes.

    In credit risk it is the largest difference between the fractions of bad and of good loans that are
    rejected, over all cutoffs. NaN and arguments are as in `auc`.

    Example:
      >>> ks(np.array([0.1, 0.4, 0.4, 0.8]), np.array([0, 1, 0, 1]))
      0.5
    """
    from sklearn.metrics import roc_curve

    if not _is_defined(scores, labels):
        return float("nan")
    false_positives, true_positives, _ = roc_curve(labels, scores)
    return float(np.abs(true_positives - false_positives).max())


def calibration_error(probabilities: np.ndarray, labels: np.ndarray, *, bins: int = 10) -> float:
    """The expected calibration error: how far predicted probabilities are from observed frequencies.

    The probabilities are put into bins of equal width. The error of a bin is the difference between the mean
    probability and the fraction of positive examples in it. The result is the mean over examples.

    Args:
      probabilities: [examples], the predicted probability of a positive example.
      labels: as in `auc`.
      bins: the number of bins between 0 and 1.

    Example:
      >>> round(calibration_error(np.array([0.1, 0.1, 0.8, 0.8]), np.array([0, 0, 1, 0])), 3)
      0.2
    """
    if not len(labels) or not np.isfinite(probabilities).all():
        return float("nan")
    number = np.minimum((probabilities * bins).astype(int), bins - 1)
    differences = np.bincount(number, weights=probabilities - labels, minlength=bins)
    return float(np.abs(differences).sum() / len(labels))


def brier(probabilities: np.ndarray, labels: np.ndarray) -> float:
    """The Brier score: the mean squared difference between probabilities and labels.

    Always predicting the fraction p of positive examples gives p (1 - p).

    Example:
      >>> round(brier(np.array([0.1, 0.8]), np.array([0, 1])), 3)
      0.025
    """
    return float(np.mean(np.square(probabilities - labels))) if len(labels) else float("nan")


def log_loss(logits: np.ndarray, labels: np.ndarray) -> float:
    """The mean cross entropy, in nats; NaN if a score is not finite.

    Always predicting a probability of 1 / 2 gives 0.693.

    Args:
      logits: [examples], the log-odds of a positive example.
      labels: as in `auc`.

    Example:
      >>> round(log_loss(np.array([0.0, 0.0]), np.array([0, 1])), 3)
      0.693
    """
    wide = np.asarray(logits, np.float64)
    if not len(labels) or not np.isfinite(wide).all():
        return float("nan")
    return float(np.mean(np.logaddexp(0, wide) - labels * wide))


def _is_defined(scores: np.ndarray, labels: np.ndarray) -> bool:
    return len(np.unique(labels)) == 2 and bool(np.isfinite(scores).all())
