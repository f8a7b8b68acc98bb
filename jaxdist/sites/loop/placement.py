"""Makes the devices of a loop's model one worker, and creates the outer state on them."""

from functools import partial
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jaxdist import worker
from jaxdist.adapter.leaves import to_name
from jaxdist.adapter.roles import Untrained
from jaxdist.adapter.split_model import SplitModel
from jaxdist.adapter.structure import Flat, Role
from jaxdist.algorithms.base import Algorithm, State
from jaxdist.algorithms.features.compose import compose
from jaxdist.algorithms.features.partition import with_frozen
from jaxdist.execution import frozen, program
from jaxdist.execution.checks.arguments import as_params
from jaxdist.execution.options import Execution
from jaxdist.execution.sharding import mirrors, state_sharding
from jaxdist.execution.sharding.placement import put_global
from jaxdist.execution.sharding.sharded_init import param_shapes
from jaxdist.execution.sharding.worker_axes import WorkerAxes
from jaxdist.execution.step import initial_state
from jaxdist.processes import equal_values, script
from jaxdist.sites.exchange.site_workers import SiteWorkers
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils import any_mesh
from jaxdist.worker.layout import axes_by_dimension, infer_spec_from


def make_single_worker(
    algorithm: Algorithm, flat: Flat, params: Params, untrained: Untrained, site: int
) -> SiteWorkers:
    """One worker with the devices and the shardings of a model, which is given flat and split."""
    script.check_not_alone()
    loop_mesh = _find_loop_mesh(flat)
    # Names such as "worker" have a meaning for the engine.
    axis_names = {name: f"axis{i}" for i, name in enumerate(loop_mesh.axis_names)}
    mesh = any_mesh.automatic(Mesh(loop_mesh.devices[None], (worker.AXIS, *axis_names.values())))
    if state_sharding.is_cpu_cluster(mesh):
        # As in `jd.execute`: the collectives of CPU processes need equal source locations.
        jax.config.update("jax_traceback_in_locations_limit", 0)

    specs = _translate_specs(flat, params, loop_mesh, axis_names)
    workers = SiteWorkers(
        compose(algorithm, untrained),
        mesh,
        workers=1,
        execution=Execution(sharding=specs, master_weights=False),  # The loop has the weights.
        axes=WorkerAxes.of_mesh(mesh),
        untrained=untrained,
        first=site,
    )
    if workers.is_sharded:
        workers.axes.layouts = mirrors.list_layouts(params, _find_param_shardings(workers, params))
    program.check_algorithm_state(workers, mesh, param_shapes(params))
    return workers


def _find_loop_mesh(flat: Flat) -> Mesh:
    """The largest mesh of any array, or else all devices if that leaves out a process."""
    shardings = [getattr(leaf.value, "sharding", None) for leaf in flat.leaves]
    meshes: list[Any] = [x.mesh for x in shardings if isinstance(x, NamedSharding)]
    single_devices = (list(x.device_set) for x in shardings if x and x.num_devices == 1)
    meshes.append(Mesh(next(single_devices, jax.devices()[:1]), "all"))

    largest = max(meshes, key=lambda mesh: mesh.size)
    processes = {device.process_index for device in largest.devices.flat}
    if len(processes) < jax.process_count():
        return Mesh(jax.devices(), "all")
    return largest


def _translate_specs(
    flat: Flat, params: Params, loop_mesh: Mesh, axis_names: dict[str, str]
) -> PyTree:
    """The `PartitionSpec` of each array with the new axis names, in nested dicts by its path."""
    axis_sizes = {axis_names[name]: size for name, size in loop_mesh.shape.items() if size > 1}

    def rename_axes(names: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(axis_names[name] for name in names)

    def choose_spec(array: jax.Array | np.ndarray, role: Role) -> PartitionSpec:
        sharding = getattr(array, "sharding", None)
        if (
            isinstance(sharding, NamedSharding)
            and sharding.mesh == loop_mesh
            and not sharding.is_fully_replicated
        ):
            return PartitionSpec(*map(rename_axes, axes_by_dimension(sharding.spec, array.ndim)))
        if role == Role.TRAINED:  # The outer state is sharded even if the model is not.
            return infer_spec_from(np.shape(array), (), axis_sizes)
        return PartitionSpec()

    entries = params.layout.entries if isinstance(params, SplitModel) else flat.entries
    root: dict[str, Any] = {}
    for entry, leaf in zip(entries, flat.leaves, strict=True):
        # The extra level holds a model that is a single array, whose path is empty.
        *parents, name = ("model", *to_name(entry.path))
        node = root
        for parent in parents:
            node = node.setdefault(parent, {})
        node[name] = choose_spec(leaf.value, entry.role)
    return root["model"]


def _find_param_shardings(workers: SiteWorkers, params: Params) -> PyTree:
    annotations = program.annotations(workers, params)
    return program.param_shardings(workers, workers.mesh, params, annotations)


def trace_state(workers: SiteWorkers, params: Params) -> State:
    """The shapes and shardings of the first state."""
    annotations = program.annotations(workers, params)
    return program.abstract_state(workers, workers.mesh, param_shapes(params), annotations)


def init_state(workers: SiteWorkers, params: Params) -> State:
    """The first state, which shares its frozen arrays with the model, and has copies of the others."""
    model = _put_model(workers, params)
    shardings = ()
    if workers.is_sharded:
        shardings = tuple(x.sharding for x in jax.tree.leaves(trace_state(workers, model)))
    init = workers.map(partial(initial_state, workers), (None,), program.STATE_AXES)

    @jax.jit
    def start(model: Params) -> State:
        # A program would copy the frozen arrays that it returns.
        return with_frozen(program.constrain_shardings(init(model), shardings), {})

    _, frozen_arrays = frozen.split_frozen(model)
    # The program may read the arrays of the loop in place, and the loop may donate them next.
    return jax.block_until_ready(with_frozen(start(model), frozen_arrays))


def _put_model(workers: SiteWorkers, params: Params) -> Params:
    """Moves a split model to the worker's mesh, and rejects one that differs between the processes."""

    def leave_explicit_mesh(x: jax.Array, sharding: NamedSharding) -> jax.Array:
        has_explicit_axes = bool(jax.typeof(x).sharding.mesh.explicit_axes)
        return put_global(x, sharding) if has_explicit_axes else x

    shardings = _find_param_shardings(workers, params)
    params = jax.tree.map(leave_explicit_mesh, params, shardings)
    if frozen.has_frozen_arrays(params):
        equal_values.check_close("params", params)
        return program.put_model(workers, workers.mesh, params)

    params = as_params(params, workers.untrained)
    equal_values.check_close("params", params)
    return jax.tree.map(put_global, params, shardings)
