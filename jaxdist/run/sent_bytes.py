"""The bytes that a worker sends at each step, as the algorithm declares them or as counted in its HLO."""

from collections.abc import Callable, Sequence

import jax
import numpy as np

from jaxdist import audit
from jaxdist.algorithms.base import bytes_at_steps
from jaxdist.execution.lowered_update import lowered_update
from jaxdist.execution.trainer import Trainer
from jaxdist.keys import is_key
from jaxdist.plan.predict import has_no_peer
from jaxdist.type_aliases import Params

Sent = Callable[[Sequence[int]], Sequence[int | None]]


def sent_bytes(trainer: Trainer, params: Params, *, is_site: bool) -> Sent:
    """Returns `sent(steps)`, which gives the bytes that one worker sends at each step, or None if unknown.

    Args:
      params: all parameters, or their shapes.
      is_site: whether the run is a site of `jd.Joint`, where even a single worker sends.
    """
    algorithm, workers = trainer.algorithm, trainer.workers
    if has_no_peer(algorithm, workers) and not is_site:
        return lambda steps: [0] * len(steps)
    if algorithm.bytes_per_step is None:
        size = count_in_hlo(trainer, params)
        return lambda steps: [size] * len(steps)
    # These NumPy arrays hold no memory, and their sizes are read ten times faster than those of JAX arrays.
    shapes = jax.tree.map(
        lambda x: x if is_key(x) else np.broadcast_to(np.zeros((), x.dtype), x.shape), params
    )
    return lambda steps: bytes_at_steps(algorithm, shapes, steps, workers=workers)


def count_in_hlo(trainer: Trainer, params: Params) -> int | None:
    """Counts the bytes that a worker sends at every step in the lowered update of the algorithm.

    Returns None if the update communicates in a branch or a loop, because the HLO does not show how often
    that happens.
    """
    sends = audit.collectives(lowered_update(trainer, params))
    if any(operation.branch or operation.loop for operation in sends):
        return None
    return sum(operation.bytes for operation in sends)
