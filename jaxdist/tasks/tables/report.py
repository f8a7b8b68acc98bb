"""The report at the end of a run on a table: whether the model is good, and which columns matter."""

import warnings
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxdist.tasks.tables import quality
from jaxdist.tasks.tables.dataset import Dataset
from jaxdist.tasks.tables.label import probabilities
from jaxdist.tasks.tables.quality import MODEL, Quality

# Limits that keep the report to seconds: the rows of a fit, the rows of a shuffled column, and the columns
# that are shuffled.
FITTED, SHUFFLED, COLUMNS = 50_000, 2000, 200
SHOWN = 10


class Rows(NamedTuple):
    """A sample of a table: the row indices, and the worker of each row."""

    rows: np.ndarray
    workers: np.ndarray


def report(
    loaded: Dataset,
    predict: Callable[[Any, Any], jax.Array],
    params_of: Callable[[int], Any],
    *,
    penalty: float,
    class_weights: np.ndarray | None,
    has_all_rows: bool = True,
) -> dict[str, Any]:
    """`Task.report` for the rows of this process; `penalty` and `class_weights` are those of the model."""
    label, call = loaded.label, jax.jit(predict)
    models = [params_of(i) for i in range(len(loaded.shares.train))]
    train = _some(loaded.shares.train, models, FITTED)
    test = _some(loaded.shares.test, models if loaded.shares.names else [0], FITTED)
    if not len(test.rows) or not len(train.rows):
        return {}
    truth = loaded.targets if label.classes else loaded.targets * label.deviation + label.mean
    first = next(x for x in models if x is not None)

    def predicted(features: np.ndarray, workers: np.ndarray) -> np.ndarray:
        outputs = np.array(call(first, features))
        for i, params in enumerate(models):
            if params is not None and params is not first and (workers == i).any():
                outputs[workers == i] = np.asarray(call(params, features))[workers == i]
        return probabilities(outputs) if label.classes else outputs

    features = loaded.features[test.rows]
    each = {MODEL: predicted(features, test.workers)}
    each |= quality.constant(label, truth[train.rows], len(features))
    is_pooled = has_all_rows and all(x is not None for x in models)
    name = "one pooled linear model" if is_pooled else "a linear model of the rows here"
    each |= _linear(name, loaded, train.rows, features, penalty, class_weights)
    judged = Quality(label, truth[test.rows], each)
    lines = judged.lines()
    if len(label.classes) == 2:
        scores = predicted(loaded.features[train.rows], train.workers)
        lines += _thresholds(judged, quality.best_threshold(scores, truth[train.rows]))
    few = Rows(*(x[:SHUFFLED] for x in test))
    counting = _importances(loaded, few, truth[few.rows], predicted)
    named = ", ".join(f"{name} {100 * rise:+.0f} %" for name, rise in counting.items())
    lines.append(f"the loss rises if a column is shuffled: {named}")
    from jaxdist.tasks.tables.report_picture import picture  # imports matplotlib

    return {"text": "\n".join(lines) + "\n", "picture": picture(judged, counting)}


def _some(shares: Sequence[np.ndarray], models: Sequence[Any], most: int) -> Rows:
    """Samples up to `most` rows at random from the workers that have a model."""
    present = [x if model is not None else x[:0] for x, model in zip(shares, models, strict=True)]
    rows, workers = (
        np.concatenate(present),
        np.repeat(np.arange(len(present)), [*map(len, present)]),
    )
    order = np.random.default_rng(0).permutation(len(rows))[:most]
    return Rows(rows[order], workers[order])


def _linear(
    name: str,
    loaded: Dataset,
    rows: np.ndarray,
    features: np.ndarray,
    penalty: float,
    weights: np.ndarray | None,
) -> dict[str, np.ndarray]:
    """Predicts with a scikit-learn linear model, fitted with the same loss to some training rows."""
    from scipy.linalg import LinAlgWarning
    from sklearn.exceptions import ConvergenceWarning
    from sklearn.linear_model import LogisticRegression, Ridge

    label, strength = loaded.label, max(penalty, 1e-9) * len(rows)
    x, y = loaded.features[rows].astype(np.float64), loaded.targets[rows]
    with warnings.catch_warnings():
        for kind in (ConvergenceWarning, LinAlgWarning):  # without a penalty
            warnings.simplefilter("ignore", kind)
        if not label.classes:
            return {
                name: Ridge(strength).fit(x, y).predict(features) * label.deviation + label.mean
            }
        if len(np.unique(y)) < 2:
            return {}
        fitted = LogisticRegression(alpha=strength, max_iter=200)
        fitted.fit(x, y, sample_weight=None if weights is None else weights[y])
    result = np.zeros((len(features), len(label.classes)))
    result[:, np.unique(y)] = fitted.predict_proba(features)
    return {name: result}


def _thresholds(judged: Quality, best: float) -> list[str]:
    """The recall of both classes, with the usual threshold and with the best on the training rows."""
    negative, positive = judged.label.classes
    lines = []
    for threshold, remark in ((0.5, ""), (best, ", the best F1 of the rarer class in training")):
        counts = judged._replace(threshold=threshold).confusion()[1]
        lines.append(
            f"threshold {threshold:g} for {positive!r}{remark}: "
            f"finds {counts[1, 1]:,} of {counts[1].sum():,} {positive!r}, "
            f"and {counts[0, 0]:,} of {counts[0].sum():,} {negative!r}"
        )
    return lines


def _importances(
    loaded: Dataset, some: Rows, truth: np.ndarray, predicted: Callable[..., np.ndarray]
) -> dict[str, float]:
    """Permutation importance: the columns whose shuffling raises the loss most, with the relative rise."""

    def loss(features: np.ndarray) -> float:
        made = predicted(features, some.workers)
        if made.ndim == 1:
            return float(np.mean((made - truth) ** 2))
        return float(-np.log(np.maximum(made[np.arange(len(truth)), truth], 1e-15)).mean())

    features, rises, end = loaded.features[some.rows], {}, 0
    whole, order = max(loss(features), 1e-12), np.random.default_rng(1).permutation(len(features))
    for column in loaded.columns.described[:COLUMNS]:
        begin, end, shuffled = end, end + len(column.inputs()), features.copy()
        shuffled[:, begin:end] = features[order, begin:end]
        rises[column.name] = loss(shuffled) / whole - 1
    return dict(sorted(rises.items(), key=lambda pair: -pair[1])[:SHOWN])
