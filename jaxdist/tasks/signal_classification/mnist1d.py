"""MNIST-1D: 5,000 signals of 40 samples in ten classes, generated without a download.

Greydanus and Kobak, Scaling Down Deep Learning with MNIST-1D, ICML 2024. arXiv:2011.14439
"""

import importlib.util
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from jaxdist.errors import Refused

__all__ = ["Signals", "load"]


class Signals(NamedTuple):
    """Signals, split into training and test set; the arrays are read-only."""

    train_signals: np.ndarray
    """float32 [4000, 40], with mean 0 and standard deviation 1 over all 5,000 signals."""
    train_labels: np.ndarray
    """int32 [4000], from 0 to 9."""
    test_signals: np.ndarray
    """float32 [1000, 40]."""
    test_labels: np.ndarray
    """int32 [1000]."""


def load(*, shuffled: bool = False) -> Signals:
    """Generates MNIST-1D with the authors' package: 4,000 signals for training and 1,000 for testing.

    A signal is a curve in the shape of a digit, randomly padded, stretched, moved and sheared, with noise.
    The package `mnist1d` (Apache-2.0) needs some seconds to generate them. It seeds the global generators of
    NumPy and of `random` with 42, so the signals are always the same.

    Args:
      shuffled: whether to apply one fixed permutation to the samples of every signal, that of the package. It
        removes the local structure, on which convolutional and recurrent networks rely.

    Returns:
      A `Signals`.

    Raises:
      Refused: the package `mnist1d` is not installed.

    Example:
      >>> data = load()
      >>> data.train_signals.shape, data.test_signals.shape
      ((4000, 40), (1000, 40))
    """
    signals = _generate(shuffled)
    for array in signals:
        array.setflags(write=False)  # all callers share the cached arrays
    return signals


@lru_cache(maxsize=2)
def _generate(shuffled: bool) -> Signals:
    if importlib.util.find_spec("mnist1d") is None:
        raise Refused(
            "the data set MNIST-1D needs the package mnist1d, which is not installed: run "
            "pip install 'jaxdist[mnist1d]'"
        )
    from mnist1d.data import get_dataset_args, make_dataset  # slow to import

    options: Any = get_dataset_args()  # an object with attributes that its type does not name
    options.shuffle_seq = shuffled
    made = make_dataset(options)
    return Signals(
        made["x"].astype(np.float32),
        made["y"].astype(np.int32),
        made["x_test"].astype(np.float32),
        made["y_test"].astype(np.int32),
    )
