"""Keeps the layouts and the kinds of memory that a model or an optimizer chooses for its own arrays."""

from collections.abc import Callable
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
from jaxdist.jaxprs.traversal import call_traced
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


def trace_state(
    spec: StateSpec, over_workers: Callable[..., Any], params: Params
) -> tuple[State, list[Request]]:
    """The shapes of the initial state for parameters with shardings, and the request of each leaf."""
    requests = []

    def init(params: Params) -> State:
        trace = jax.make_jaxpr(lambda params: initial_state(spec, params), return_shape=True)
        program, shapes = trace(params)
        shardings = find_requested_shardings(program, reads_constraints=True)
        for result in program.jaxpr.outvars:
            kind = get_array_type(result)
            sharding = kind.sharding if spec.axes.keeps_types else shardings.get(id(result))
            is_on_host = kind.memory_space is jax.memory.Space.Host
            requests.append(Request(sharding and sharding.spec, is_on_host))
        return call_traced(program, shapes, params)

    return jax.eval_shape(over_workers(init, (None,), STATE_AXES), params), requests


def grant(requests: list[Request], shardings: State) -> State:
    """The shardings of a state with those that were requested."""
    leaves, structure = jax.tree.flatten(shardings)
    first_local = len(leaves) - len(jax.tree.leaves(shardings.local))
    granted = [
        _grant_one(request, sharding, is_local=i >= first_local)
        for i, (request, sharding) in enumerate(zip(requests, leaves, strict=True))
    ]
    return structure.unflatten(granted)


def _grant_one(request: Request, sharding: NamedSharding, *, is_local: bool) -> NamedSharding:
    if request.spec is not None:
        spec = restrict_spec(request.spec, {*sharding.mesh.axis_names} - {AXIS})
        sharding = sharding.update(spec=prepend_workers(spec, sharding.mesh) if is_local else spec)
    return sharding.with_memory_kind(HOST_MEMORY) if request.is_on_host else sharding
