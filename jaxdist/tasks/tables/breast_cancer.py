"""The breast cancer data of Wisconsin from scikit-learn as arrays, without a download.

Wolberg, Mangasarian, Street and Street, Breast Cancer Wisconsin (Diagnostic), UCI Machine Learning
Repository, 1995. doi:10.24432/C5DW2B
"""

from typing import Any

import numpy as np

from jaxdist.tasks.tables.tabular import Table, table

__all__ = ["load"]


def load(*, seed: int = 0) -> Table:
    """Loads the data: 379 patients for training and 190 for testing, stratified by diagnosis.

    An example is a patient with 30 measurements of cell nuclei in an image of a breast mass. The label is 1
    if the mass is malignant (212 of 569 patients) and 0 if it is benign.

    License: CC BY 4.0 (UCI).

    Args:
      seed: selects the test patients; the same seed gives the same split.

    Returns:
      A `Table`.

    Example:
      >>> data = load()
      >>> data.train_features.shape, data.test_features.shape, data.names[0]
      ((379, 30), (190, 30), 'mean radius')
    """
    from sklearn.datasets import load_breast_cancer  # slow to import

    loaded: Any = load_breast_cancer()
    names = tuple(map(str, loaded.feature_names))
    malignant = np.asarray(loaded.target) == 0
    return table(loaded.data, malignant.astype(np.int32), names, one_in=3, seed=seed)
