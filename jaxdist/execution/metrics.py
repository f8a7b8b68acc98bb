"""Metrics of a loss that are not plain means: sums, maxima, weighted means and rows.

A loss wraps such a value in its dict of metrics. The step then reports what one device would have
computed from the whole batch, also with `workers=N`, and with workers that have their own models.

>>> import numpy as np, optax, jaxdist as jd
>>> def loss_fn(w, x):
...     return ((x - w) ** 2).mean(), {"largest": jd.metrics.Max(x.max()), "x": jd.metrics.Rows(x)}
>>> trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), loss_fn, worker_axis="data", workers=2)
>>> _, metrics = trainer.step(trainer.init(0.0), np.float32([1, 2, 4, 3]))
>>> metrics["largest"].tolist(), metrics["x"].tolist()
(4.0, [1.0, 2.0, 4.0, 3.0])
"""

from dataclasses import dataclass
from typing import Any

import jax

__all__ = ["Max", "Mean", "Rows", "Sum"]


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class Sum:
    """A metric that is added up over workers and microbatches, such as a count or a confusion matrix.

    Attributes:
      value: the sum over the examples that the loss has got.

    Example:
      >>> mask = jax.numpy.array([True, True, False])
      >>> metrics = {"tokens": Sum(mask.sum())}
    """

    value: Any


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class Max:
    """A metric of which the largest value of any worker and microbatch is reported.

    Attributes:
      value: the maximum over the examples that the loss has got.

    Example:
      >>> logits = jax.numpy.array([0.5, 7.0])
      >>> metrics = {"largest_logit": Max(logits.max())}
    """

    value: Any


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class Mean:
    """A metric whose mean over workers and microbatches is weighted, such as an accuracy for each token.

    Attributes:
      value: the mean over the examples that the loss has got. It is ignored where the weight is zero.
      weight: the number by which that mean has divided: one number, or an array like `value`. If all weights
        are zero, the metric is NaN. None means the number of examples; an evaluation takes the length of the
        largest array of its batch.

    Example:
      >>> hits, mask = jax.numpy.array([1.0, 0.0, 1.0]), jax.numpy.array([True, True, False])
      >>> metrics = {"accuracy": Mean(hits.mean(where=mask), weight=mask.sum())}
    """

    value: Any
    weight: Any = None


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class Rows:
    """A result for each example, such as a prediction. A step returns the rows in the order of the batch.

    The rows of a worker that takes no part in a step are zeros. A run records only numbers, and no rows.

    Attributes:
      value: an array `[examples, ...]`.

    Example:
      >>> logits = jax.numpy.eye(3)
      >>> metrics = {"predicted": Rows(logits.argmax(-1))}
    """

    value: Any
