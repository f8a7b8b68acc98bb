"""Keeps the layouts and the kinds of memory that a model or an optimizer chooses for its own arrays."""

import dataclasses
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
from jax.sharding import NamedSharding, PartitionSpec

from jaxdist.adapter.annotations import restrict_spec
from jaxdist.adapter.leaves import to_name
from jaxdist.adapter.split_model import SplitModel, list_entries
from jaxdist.algorithms.base import State
from jaxdist.execution.sharding.annotations import HOST_MEMORY, Annotations
from jaxdist.execution.sharding.sharded_init import find_requested_shardings
from jaxdist.execution.sharding.worker_axis import prepend_workers
from jaxdist.execution.step import initial_state
from jaxdist.execution.step_spec import StateSpec
from jaxdist.execution.worker_map import STATE_AXES
from jaxdist.jaxprs import get_array_type
from jaxdist.jaxprs.traversal import call_flat, trace_flat
from jaxdist.type_aliases import Params, PyTree
from jaxdist.worker import AXIS


class Request(NamedTuple):
    """What has been chosen for one array of a worker's state. A `spec` of None leaves that to jaxdist."""

    spec: PartitionSpec | None
    is_on_host: bool


def keep_on_host(shardings: PyTree, annotated: Annotations) -> PyTree:
    """The shardings of a split model, with the host's memory for the arrays that the user has put there."""
    on_host = {x.path for x in annotated if x.is_on_host}
    if not on_host:
        return shardings
    leaves = [
        x.with_memory_kind(HOST_MEMORY) if to_name(entry.path) in on_host else x
        for entry, x in list_entries(shardings)
    ]
    if isinstance(shardings, SplitModel):
        return shardings.layout.build(leaves)
    return jax.tree.structure(shardings).unflatten(leaves)


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class Requests:
    """The request of each leaf of a state, as the static result of a jitted function."""

    of_leaves: tuple[Request, ...]


Init = Callable[[Params], tuple[State, Requests]]


def jit_init(spec: StateSpec, over_workers: Callable[..., Any]) -> Init:
    """Makes the initial state of all workers; its shapes and its program share one trace."""

    def init_worker(params: Params) -> tuple[State, Requests]:
        program, shapes = trace_flat(partial(initial_state, spec), params)
        shardings = find_requested_shardings(program, reads_constraints=True)
        requests = []
        for result in program.outvars:
            kind = get_array_type(result)
            sharding = kind.sharding if spec.axes.keeps_types else shardings.get(id(result))
            is_on_host = kind.memory_space is jax.memory.Space.Host
            requests.append(Request(sharding and sharding.spec, is_on_host))
        return call_flat(program, shapes, params), Requests(tuple(requests))

    @partial(jax.jit, static_argnums=0)
    def init(_findings: Any, params: Params) -> tuple[State, Requests]:
        return over_workers(init_worker, (None,), (STATE_AXES, None))(params)

    # A trainer learns these only from its first model and batch.
    return lambda params: init(
        (spec.initial_scale, spec.axes.layouts, spec.axes.keeps_types), params
    )


def grant(requests: Requests, shardings: State) -> State:
    """The shardings of a state with those that were requested."""
    leaves, structure = jax.tree.flatten(shardings)
    first_local = len(leaves) - len(jax.tree.leaves(shardings.local))
    granted = [
        _grant_one(request, sharding, is_local=i >= first_local)
        for i, (request, sharding) in enumerate(zip(requests.of_leaves, leaves, strict=True))
    ]
    return structure.unflatten(granted)


def _grant_one(request: Request, sharding: NamedSharding, *, is_local: bool) -> NamedSharding:
    if request.spec is not None:
        spec = restrict_spec(request.spec, {*sharding.mesh.axis_names} - {AXIS})
        sharding = sharding.update(spec=prepend_workers(spec, sharding.mesh) if is_local else spec)
    return sharding.with_memory_kind(HOST_MEMORY) if request.is_on_host else sharding
