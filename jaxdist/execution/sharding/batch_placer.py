"""Puts the batches of a trainer on its devices."""

from typing import Any

import jax
from jax.sharding import Mesh

from jaxdist.execution.loss import batch_axes as axes_of_batch
from jaxdist.execution.sharding import state_sharding
from jaxdist.execution.sharding.placement import (
    Rows,
    examples_sharding,
    local_workers,
    put_batch,
    rows_in,
)
from jaxdist.execution.step_spec import StepSpec
from jaxdist.type_aliases import PyTree

# The result of `tree_signature`: the number of leading axes, the structure, and each leaf's shape and dtype.
Signature = tuple[Any, ...]


class BatchPlacer:
    """Shards batches, and remembers the shardings for each signature."""

    def __init__(self, spec: StepSpec, mesh: Mesh) -> None:
        self._spec = spec
        self._mesh = mesh
        self._placements: dict[Signature, tuple[PyTree, Rows | None]] = {}

    def put(self, signature: Signature, batch: PyTree, *, leading: int) -> PyTree:
        """Transfers a batch that has the rows of all workers, or of those of this process."""
        if signature not in self._placements:
            workers = self._spec.workers
            rows = rows_in(batch, local_workers(self._mesh, workers), workers=workers, axis=leading)
            self._placements[signature] = self.make_shardings(batch, leading=leading), rows

        shardings, rows = self._placements[signature]
        return put_batch(batch, shardings, rows)

    def make_shardings(self, batch: PyTree, *, leading: int) -> PyTree:
        """The sharding of each leaf, which has `leading` axes before that of the workers."""
        is_spread = bool(state_sharding.model_axes(self._mesh))
        leaves, structure = jax.tree.flatten(batch)
        axes = axes_of_batch.find_axes(self._spec.execution.batch_axes, batch, leading=leading + 1)
        shardings = [
            examples_sharding(x, mesh=self._mesh, leading=leading, spread=is_spread, axis=axis)
            for x, axis in zip(leaves, axes, strict=True)
        ]
        return jax.tree.unflatten(structure, shardings)
