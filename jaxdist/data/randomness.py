"""NumPy generators that are functions of a seed and counters."""

import numpy as np

from jaxdist.utils.arguments import check_seed


def generator(seed: int, *counters: int) -> np.random.Generator:
    """A generator that depends only on the seed and the counters.

    Generators with different counters are independent. So batches can be drawn in any order, and a run can be
    resumed from its step number.

    Example:
      >>> a, b = generator(0, 3), generator(0, 3)
      >>> bool((a.permutation(100) == b.permutation(100)).all())
      True
    """
    return np.random.default_rng((check_seed(seed), *counters))
