"""Runs a function of one model, such as the readout, in the context in which a step runs the loss."""

from collections.abc import Callable
from typing import Any

import jax
from jax.extend.core import subjaxprs
from jax.sharding import Mesh

from jaxdist import worker
from jaxdist.execution import mirrors, worker_map
from jaxdist.execution.worker_axes import NO_AXES, WorkerAxes
from jaxdist.type_aliases import Params


def as_in_a_step(
    function: Callable[..., Any], mesh: Mesh, axes: WorkerAxes = NO_AXES
) -> Callable[..., Any]:
    """Wraps a function of arrays that all workers share; the result is ready for `jax.jit`.

    Only inside the mesh can a model choose its attention kernel and shard its activations over the devices
    of a worker. Two kinds of function stay outside: one that cannot be traced there, because it uses the
    worker axis itself, and one that calls the host, which every device would then do.
    """

    @jax.jit
    def mapped(*args: Any) -> Any:
        return worker_map.over_workers(
            function,
            (None,) * len(args),
            None,
            workers=mesh.shape[worker.AXIS],
            mesh=mesh,
            layouts=lambda: mirrors.by_shape(axes.layouts),
        )(*args)

    def call(*args: Any) -> Any:
        try:
            program = mapped.trace(*args).jaxpr.jaxpr
        except Exception:  # An error that the mesh has not caused is raised again below.
            program = None
        stays_outside = program is None or (mesh.size > 1 and _calls_the_host(program))
        return function(*args) if stays_outside else mapped(*args)

    return call


def mesh_of(params: Params) -> Mesh | None:
    """The mesh of parameters that come from a trainer; None for any others."""
    first = next(iter(jax.tree.leaves(params)), None)
    mesh = getattr(getattr(first, "sharding", None), "mesh", None)
    return mesh if isinstance(mesh, Mesh) and worker.AXIS in mesh.auto_axes else None


def _calls_the_host(program: Any) -> bool:
    names = (equation.primitive.name for equation in program.eqns)
    is_here = any(name.endswith("_callback") or name == "debug_print" for name in names)
    return is_here or any(map(_calls_the_host, subjaxprs(program)))
