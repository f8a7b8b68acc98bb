"""Synthetic clicks on advertisements, drawn from known probabilities: numbers, categories and a label.

Rendle, Factorization Machines, ICDM 2010.
"""

from functools import lru_cache
from typing import NamedTuple

import numpy as np

from jaxdist.data.randomness import generator
from jaxdist.errors import Refused
from jaxdist.utils.arguments import is_count

__all__ = ["ROWS", "Clicks", "synthetic"]

NUMBERS, FACTORS = 13, 4
# As in real click logs, a few features have thousands of categories and many have few: 36,081 in all.
ROWS = tuple(int(count) for count in np.geomspace(3, 10_000, 26).round())


class Clicks(NamedTuple):
    """Impressions of advertisements; the arrays are read-only."""

    train_dense: np.ndarray
    """float32 [train, numbers], with mean 0 and variance 1."""
    train_category: np.ndarray
    """int32 [train, features], from 0 on; small numbers are frequent."""
    train_labels: np.ndarray
    """int32 [train], 1 for a click."""
    test_dense: np.ndarray
    """float32 [test, numbers]."""
    test_category: np.ndarray
    """int32 [test, features]."""
    test_labels: np.ndarray
    """int32 [test]."""
    test_logits: np.ndarray
    """float32 [test]: the log-odds from which the labels were drawn. No model can predict better."""


@lru_cache(maxsize=2, typed=True)  # `typed` keeps True, which is not a valid seed, apart from 1.
def synthetic(
    train: int = 200_000, test: int = 20_000, *, rows: tuple[int, ...] = ROWS, seed: int = 0
) -> Clicks:
    """Draws clicks with the structure of real logs: frequent and rare categories that interact.

    The log-odds of a click are those of a factorisation machine: a constant, a weight of each number and of
    each category, and the inner products of the vectors of all pairs of categories. The vectors have four
    entries. Category r of a feature has the weight 1 / (r + 1) in the draw. These are not the clicks of real
    people: use them to compare methods, not models.

    Args:
      train: the number of examples for training.
      test: the number of examples for testing.
      rows: the number of categories of each feature.
      seed: the same seed gives the same clicks.

    Raises:
      Refused: a number is not positive.

    Example:
      >>> made = synthetic(100, 10, rows=(50, 3))
      >>> made.train_category.shape, made.test_dense.shape
      ((100, 2), (10, 13))
    """
    if not rows or not all(map(is_count, (train, test, *rows))):
        raise Refused(
            f"train={train!r}, test={test!r}, rows={rows!r}: expected positive numbers; write "
            "synthetic(200_000, 20_000, rows=(1000, 20))"
        )
    draw, count = generator(seed), train + test
    dense = draw.normal(size=(count, NUMBERS)).astype(np.float32)
    logits = dense @ draw.normal(0, 0.7 * NUMBERS**-0.5, NUMBERS)
    total, squares = np.zeros((count, FACTORS)), np.zeros(count)
    category = np.empty((count, len(rows)), np.int32)
    for feature, size in enumerate(rows):
        frequencies = 1 / np.arange(1.0, size + 1)
        drawn = draw.choice(size, count, p=frequencies / frequencies.sum())
        category[:, feature] = drawn
        logits += draw.normal(0, 1.2 * len(rows) ** -0.5, size)[drawn]
        vectors = draw.normal(0, 0.7 * len(rows) ** -0.5, (size, FACTORS))[drawn]
        total, squares = total + vectors, squares + np.square(vectors).sum(1)
    # The inner products of all pairs are half of |sum of the vectors|^2 - sum of their |v|^2.
    logits += (np.square(total).sum(1) - squares) / 2
    logits = (logits - logits.mean() - 1).astype(np.float32)
    labels = (draw.random(count) < 1 / (1 + np.exp(-logits))).astype(np.int32)
    made = Clicks(
        *(array[:train] for array in (dense, category, labels)),
        *(array[train:] for array in (dense, category, labels, logits)),
    )
    for array in made:
        array.setflags(write=False)  # all callers share the cached arrays
    return made
