"""Tables of numbers with binary labels: split into training and test set, and standardized."""

from typing import NamedTuple

import numpy as np

from jaxdist.data import split


class Table(NamedTuple):
    """A table, split into training and test set."""

    train_features: np.ndarray
    """float32 [examples, features], with mean 0 and standard deviation 1 in the training set."""
    train_labels: np.ndarray
    """int32 [examples], 0 or 1."""
    test_features: np.ndarray
    """float32 [examples, features], with the mean and the deviation of the training set removed."""
    test_labels: np.ndarray
    """int32 [examples]."""
    names: tuple[str, ...]
    """The names of the features."""


def table(
    features: np.ndarray, labels: np.ndarray, names: tuple[str, ...], *, one_in: int, seed: int
) -> Table:
    """Splits a table, stratified by label, and standardizes it with the statistics of the training set.

    Args:
      features: [examples, features]. A feature that is constant in the training set becomes 0 there.
      labels: [examples], 0 or 1.
      names: the names of the features.
      one_in: 5 puts a fifth of the examples into the test set.
      seed: selects the test examples.

    Example:
      >>> made = table(np.arange(20.0).reshape(10, 2), np.arange(10) % 2, ("a", "b"), one_in=5, seed=0)
      >>> made.train_features.shape, made.test_features.shape, made.test_labels.tolist()
      ((8, 2), (2, 2), [0, 1])
    """
    test = split.held_out(labels, one_in=one_in, seed=seed)
    train = features[~test]
    deviation = train.std(0)
    standard = (features - train.mean(0)) / np.where(deviation > 0, deviation, 1)
    standard, labels = standard.astype(np.float32), labels.astype(np.int32)
    return Table(standard[~test], labels[~test], standard[test], labels[test], names)
