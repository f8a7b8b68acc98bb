"""Keeps lost and Byzantine workers out of the means from which new workers start."""

from types import ModuleType
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jax.tree_util import KeyPath

from jaxdist.algorithms.base import Algorithm, State
from jaxdist.worker.precision import upcast

# The fields of a worker's state that are its model and its optimizer. Other fields, such as the corrections
# of gradient tracking, have a sum over all workers that a resize has to keep.
MODEL_FIELDS = frozenset({"params", "weight", "inner", "average", "gap", "lags"})
PERSONAL_FIELDS = frozenset({"personal", "personal_inner", "personal_lags"})


def replace_outliers(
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

    def replace_by_aggregate(path: KeyPath, x: Any) -> Any:
        names = (getattr(key, "name", None) for key in path)
        field = next((name for name in names if name != "algorithm"), None)
        # Personal arrays stay with their clients, and with their workers if these remain.
        is_averaged = field in PERSONAL_FIELDS and algorithm.bank is None and len(x) != workers
        if not (field in MODEL_FIELDS or is_averaged) or not jnp.issubdtype(x.dtype, jnp.floating):
            return x

        rows = x
        if present is not None and present.any():
            rows = x[np.flatnonzero(present)]
        xp: ModuleType = jnp if isinstance(x, Tracer) else np
        rows = upcast(rows) if xp is jnp else rows.astype(np.float64)

        if is_robust:
            # As in `jd.robust`, NaN counts as infinitely large.
            aggregate = xp.median(xp.where(xp.isnan(rows), xp.inf, rows), axis=0)
        else:
            aggregate = xp.mean(rows, axis=0)
        return xp.broadcast_to(aggregate.astype(x.dtype), x.shape)

    return state._replace(local=jax.tree.map_with_path(replace_by_aggregate, state.local))
