"""Judges predictions by comparing them with simpler models, and by their mistakes."""

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from jaxdist.tasks import binary_metrics
from jaxdist.tasks.tables.label import Label
from jaxdist.utils.text_tables import aligned

MODEL = "this model"
# The size of the bootstrap that estimates the noise of a difference.
RESAMPLES, MOST_ROWS = 50, 5000
MOST_CLASSES = 12  # A confusion matrix shows this many of the most frequent classes.


class Quality(NamedTuple):
    """Predictions of several models for the same rows.

    Attributes:
      label: what is predicted.
      truth: `[rows]`: the numbers of the classes, or numbers in their unit.
      predicted: by the name of a model, `MODEL` first: probabilities `[rows, classes]`, or numbers.
      threshold: for two classes, the probability above which the second class is predicted.
    """

    label: Label
    truth: np.ndarray
    predicted: Mapping[str, np.ndarray]
    threshold: float = 0.5

    def scores(self) -> dict[str, dict[str, float]]:
        """The metrics of each model. Models are compared by the first metric, for which higher is better."""
        return {name: _scores(x, self.truth, self.threshold) for name, x in self.predicted.items()}

    def confusion(self) -> tuple[list[str], np.ndarray]:
        """Returns the most frequent classes and their confusion matrix (rows: true, columns: predicted)."""
        count, guess = len(self.label.classes), chosen(self.predicted[MODEL], self.threshold)
        shown = np.sort(
            np.argsort(-np.bincount(self.truth, minlength=count), kind="stable")[:MOST_CLASSES]
        )
        counts = [np.bincount(guess[self.truth == i], minlength=count)[shown] for i in shown]
        return [self.label.classes[i] for i in shown], np.array(counts)

    def lines(self) -> list[str]:
        """A table of the metrics, what follows from it, and the confusion matrix."""
        scores = self.scores()
        rows = [[f"{len(self.truth):,} rows", *(name.replace("_", " ") for name in scores[MODEL])]]
        rows += [[name, *(f"{x:.4g}" for x in each.values())] for name, each in scores.items()]
        lines = [*aligned(rows, numbers=range(1, len(rows[0]))).splitlines(), self.verdict()]
        if self.label.classes:
            names, counts = self.confusion()
            rows = [["true \\ predicted", *names]]
            rows += [
                [name, *(f"{n:,}" for n in row)] for name, row in zip(names, counts, strict=True)
            ]
            lines += aligned(rows, numbers=range(1, len(names) + 1)).splitlines()
        return lines

    def verdict(self) -> str:
        """Says whether the model differs from each baseline by more than two bootstrap standard errors."""
        size, scores = min(len(self.truth), MOST_ROWS), self.scores()
        draws = np.random.default_rng(0).integers(len(self.truth), size=(RESAMPLES, size))
        metric = next(iter(scores[MODEL]))
        if np.isnan(scores[MODEL][metric]):
            return "these rows cannot show how good the model is: all have the same label"
        resampled = {
            name: np.array([_first_score(x[rows], self.truth[rows]) for rows in draws])
            for name, x in self.predicted.items()
        }
        words = []
        for name in [*scores][1:]:
            gain = scores[MODEL][metric] - scores[name][metric]
            noise = (
                2 * np.nanstd(resampled[MODEL] - resampled[name]) * np.sqrt(size / len(self.truth))
            )
            how = "better than" if gain > 0 else "worse than"
            words.append(
                f"{how if abs(gain) > max(noise, 1e-3) else 'not clearly different from'} {name}"
            )
        return f"by {metric} it is {', and '.join(words)}"


def constant(label: Label, truth: np.ndarray, rows: int) -> dict[str, np.ndarray]:
    """The constant baseline's predictions for `rows` rows, keyed by its name: the mean or class shares."""
    if not label.classes:
        return {"the mean": np.full(rows, truth.mean())}
    shares = np.bincount(truth, minlength=len(label.classes)) / len(truth)
    return {"the most frequent class": np.tile(shares, (rows, 1))}


def chosen(predicted: np.ndarray, threshold: float = 0.5) -> np.ndarray:
    """The class of each row, from probabilities."""
    return (
        (predicted[:, 1] > threshold).astype(int)
        if predicted.shape[1] == 2
        else predicted.argmax(1)
    )


def best_threshold(predicted: np.ndarray, truth: np.ndarray) -> float:
    """The threshold at which the F1 score of the rarer of two classes is highest.

    >>> second = np.array([0.05, 0.1, 0.2, 0.3, 0.4])
    >>> best_threshold(np.stack([1 - second, second], 1), np.array([0, 0, 0, 1, 1]))
    0.25
    """
    rare = int(truth.mean() <= 0.5)
    order = np.argsort(-predicted[:, rare])
    scores, hits = predicted[order, rare], np.cumsum(truth[order] == rare)
    following = np.append(scores[1:], 0.0)
    f1 = np.where(scores > following, hits / (np.arange(1, len(hits) + 1) + hits[-1]), -1)
    cut = (scores + following)[f1.argmax()] / 2
    return float(f"{cut if rare else 1 - cut:.3g}")


def _first_score(predicted: np.ndarray, truth: np.ndarray) -> float:
    if predicted.ndim == 1:
        return 1 - np.mean((predicted - truth) ** 2) / truth.var() if truth.var() else np.nan
    if predicted.shape[1] == 2:
        return binary_metrics.auc(predicted[:, 1], truth)
    return float(np.mean(chosen(predicted) == truth))


def _scores(predicted: np.ndarray, truth: np.ndarray, threshold: float) -> dict[str, float]:
    first = _first_score(predicted, truth)
    if predicted.ndim == 1:
        errors = predicted - truth
        rmse = float(np.sqrt(np.mean(errors**2)))
        return {"r2": first, "rmse": rmse, "mean_absolute_error": float(np.abs(errors).mean())}
    likelihoods = np.maximum(predicted[np.arange(len(truth)), truth], 1e-15)
    accuracy = float(np.mean(chosen(predicted, threshold) == truth))
    others = {"accuracy": accuracy, "log_loss": float(-np.log(likelihoods).mean())}
    return {"auc": first, **others} if predicted.shape[1] == 2 else others
