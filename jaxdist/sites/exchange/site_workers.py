"""The workers of a site as an exchange sees them: an algorithm on a mesh, without a loss or local steps."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Self

import jax
from jax.sharding import Mesh, NamedSharding

from jaxdist.adapter.roles import Untrained
from jaxdist.algorithms.base import Algorithm, OuterStep, State
from jaxdist.errors import Refused
from jaxdist.execution import program
from jaxdist.execution.options import Execution
from jaxdist.execution.sharding import mirrors, state_sharding
from jaxdist.execution.sharding.annotations import SPARE
from jaxdist.execution.sharding.worker_axes import WorkerAxes
from jaxdist.execution.step import gradient_point
from jaxdist.execution.trainer import Trainer
from jaxdist.type_aliases import Params, PyTree


@dataclass(frozen=True, eq=False)
class SiteWorkers:
    """Maps functions over the workers of a site, and shards their results.

    A run gets it from its trainer, and `jd.Site` from the arrays of its model. All fields but the mesh are
    those of `StepSpec`.
    """

    algorithm: Algorithm
    mesh: Mesh
    workers: int
    execution: Execution
    axes: WorkerAxes
    untrained: Untrained
    first: int
    seed: int = 0
    initial_scale: float | None = None

    @classmethod
    def from_trainer(cls, trainer: Trainer) -> Self:
        """The workers that a trainer steps."""
        spec = trainer.spec
        return cls(
            spec.algorithm,
            trainer.mesh,
            spec.workers,
            spec.execution,
            spec.axes,
            spec.untrained,
            spec.first,
            spec.seed,
            spec.initial_scale,
        )

    @property
    def outer_step(self) -> OuterStep:
        """That of the algorithm; raises `Refused` if it has none."""
        if self.algorithm.outer_step is None:
            raise Refused(f"{self.algorithm!r} has no outer step; write jd.diloco or jd.local_sgd")
        return self.algorithm.outer_step

    @property
    def is_sharded(self) -> bool:
        """Whether a worker has several devices."""
        return bool(state_sharding.model_axes(self.mesh))

    def map(
        self, function: Callable[..., PyTree], in_axes: tuple[Any, ...], out_axes: Any
    ) -> Callable[..., PyTree]:
        """Maps a function of one worker over all; the axes are as in `jax.vmap`."""
        over_workers = program.make_worker_map(self, self.mesh)
        return over_workers(function, in_axes, out_axes)

    def call_in_worker(self, function: Callable[..., PyTree], *args: PyTree) -> PyTree:
        """Calls a function of shared values inside a worker, where compressors work shard by shard."""
        if not self.is_sharded:
            return function(*args)
        return self.map(function, (None,) * len(args), None)(*args)

    def shard(self, tree: PyTree) -> PyTree:
        """Shards a value that all workers share over the devices of a worker."""
        if not self.is_sharded:
            return tree
        shardings = state_sharding.shardings(
            tree,
            self.mesh,
            annotated=(),
            rule=program.sharding_rule(self, self.mesh),
            local=False,
            layouts=self.axes.layouts,
        )
        return jax.lax.with_sharding_constraint(tree, shardings)

    def find_shardings(self, state: State) -> tuple[NamedSharding, ...]:
        """The shardings that a state has to keep; none if XLA keeps them by itself."""
        if not self.is_sharded:
            return ()
        compute_defaults = partial(program.state_shardings, self, self.mesh, state, ())
        return state_sharding.get_leaf_shardings(state, compute_defaults, self.mesh)

    def read_params(self, state: State) -> Params:
        """The trained parameters of each worker, with leaves `[workers, ...]`. Call it while tracing."""
        params = self.map(partial(gradient_point, self), (program.STATE_AXES,), 0)(state)
        if not self.is_sharded or SPARE in self.mesh.axis_names:
            return params
        return mirrors.constrain_like_params(params, self.axes.layouts, self.mesh, local=True)
