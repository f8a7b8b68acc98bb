"""Scikit-learn's 1,797 handwritten digits as arrays, without a download.

Alpaydin and Kaynak, Optical Recognition of Handwritten Digits, UCI Machine Learning Repository,
1998. doi:10.24432/C50P49
"""

import importlib.util
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

import numpy as np

from jaxdist.data import split

__all__ = ["Digits", "load"]


class Digits(NamedTuple):
    """Handwritten digits, split into training and test set; the arrays are read-only."""

    train_images: np.ndarray
    """uint8 [1437, 8, 8, 1], from 0 (paper) to 16 (ink)."""
    train_labels: np.ndarray
    """int32 [1437], from 0 to 9."""
    test_images: np.ndarray
    """uint8 [360, 8, 8, 1]."""
    test_labels: np.ndarray
    """int32 [360]."""


@lru_cache(maxsize=4, typed=True)  # True equals 1, but must be rejected as a seed
def load(*, seed: int = 0) -> Digits:
    """Loads the digits: 1,437 for training and 360 for testing, stratified by class.

    An example is an image, uint8 [8, 8, 1], and a label, int32 []. A pixel counts the black dots in a 4x4
    square of a scanned form, so its range is 0 to 16: divide by 16 on the device. The digits were written by
    13 people, and the split does not separate the writers.

    Size: 115 kB of images. Licence: CC BY 4.0 for the data (UCI), BSD-3-Clause for scikit-learn, which
    contains the test part of the UCI set. With batches of 128 and adam(0.01), `MLP` reaches a test accuracy
    of 0.98 after 600 steps, `ConvNet` 0.99 after 400.

    Args:
      seed: selects the test images; the same seed gives the same split.

    Returns:
      A `Digits`.

    Example:
      >>> data = load()
      >>> data.train_images.shape, data.test_images.shape, data.train_images.max()
      ((1437, 8, 8, 1), (360, 8, 8, 1), np.uint8(16))
    """
    table = np.loadtxt(_file(), np.uint8, delimiter=",")
    images = table[:, :-1].reshape(-1, 8, 8, 1)
    labels = table[:, -1].astype(np.int32)
    test = split.held_out(labels, one_in=5, seed=seed)
    arrays = Digits(images[~test], labels[~test], images[test], labels[test])
    for array in arrays:
        array.setflags(write=False)  # all callers share the cached arrays
    return arrays


def _file() -> Path:
    """Scikit-learn's file of pixels and labels. Importing scikit-learn for it would take seconds."""
    package = importlib.util.find_spec("sklearn")
    if package is None or package.origin is None:
        raise ModuleNotFoundError("the digits are a file of scikit-learn: pip install scikit-learn")
    return Path(package.origin).parent / "datasets" / "data" / "digits.csv.gz"
