"""Keeps lost and Byzantine workers out of the means from which new workers start."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

from jaxdist.algorithms.base import Algorithm, State
from jaxdist.worker.precision import widened

# The fields of a worker's state that are its model and its optimizer. Other fields, such as the corrections
# of gradient tracking, have a sum over all workers that a resize has to keep.
MODEL = frozenset({"params", "weight", "inner", "average", "gap", "lags"})
PERSONAL = frozenset({"personal", "personal_inner", "personal_lags"})


def without_outliers(
    algorithm: Algorithm, state: State, *, present: np.ndarray | None, workers: int
) -> State:
    """The state in which the mean over all workers is the aggregate that the readout takes.

    Args:
      algorithm: the algorithm that made the state.
      state: as `Resize.rule` gets it.
      present: which workers are present, bool `[workers]`. None means all.
      workers: the new number of workers.
    """
    is_robust = algorithm.features.is_robust
    if not is_robust and (present is None or present.all() or not present.any()):
        return state

    def of_leaf(path: tuple[Any, ...], x: Any) -> Any:
        names = (getattr(key, "name", None) for key in path)
        field = next((name for name in names if name != "algorithm"), None)
        # Personal arrays stay with their clients, and with their workers if these remain.
        is_averaged = field in PERSONAL and algorithm.bank is None and len(x) != workers
        if not (field in MODEL or is_averaged) or not jnp.issubdtype(x.dtype, jnp.floating):
            return x
        counted = x if present is None or not present.any() else x[np.flatnonzero(present)]
        numpy: Any = jnp if isinstance(x, Tracer) else np
        wide = widened(counted) if numpy is jnp else counted.astype(np.float64)
        if is_robust:  # as in `jd.robust`, what is not a number is infinitely large
            wide = numpy.where(numpy.isnan(wide), numpy.inf, wide)
        aggregate = (numpy.median if is_robust else numpy.mean)(wide, axis=0)
        return numpy.broadcast_to(aggregate.astype(x.dtype), x.shape)

    return state._replace(local=jax.tree.map_with_path(of_leaf, state.local))
