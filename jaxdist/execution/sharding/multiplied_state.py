"""Finds workers that multiply the state on a device, because each holds whole what the mesh had split."""

import math
from collections.abc import Mapping

import jax
from jax.sharding import AbstractMesh, Mesh, PartitionSpec

from jaxdist.adapter.annotations import collect_axes
from jaxdist.algorithms.base import State
from jaxdist.type_aliases import PyTree
from jaxdist.utils.text_tables import format_bytes
from jaxdist.worker import layout


def may_multiply_state(
    params: PyTree, mesh: Mesh | AbstractMesh, worker_axis: str, workers: int
) -> bool:
    """Whether workers share devices, or each has a single slice of an axis that splits the model."""
    slices = mesh.shape[worker_axis]
    return workers > slices or (workers == slices > 1 and _is_split(params, worker_axis))


def describe_multiplied_state(
    state: State, params: PyTree, mesh: Mesh | AbstractMesh, worker_axis: str, workers: int
) -> str:
    """A warning with the sizes of the state on a device for these workers and for fewer, or else "".

    Args:
      state: the shapes and shardings of the workers' state.
      params: the shapes of the parameters, with their shardings on `mesh`.
      mesh: the user's mesh.
      worker_axis: its axis along which the workers lie.
      workers: their number.
    """
    if not may_multiply_state(params, mesh, worker_axis, workers):
        return ""

    def estimate(count: int) -> int:
        return _estimate_bytes(state, params, mesh.shape, worker_axis, count)

    slices = mesh.shape[worker_axis]
    held = sum(_count_bytes(x, x.sharding.shard_shape(x.shape)) for x in jax.tree.leaves(state))
    needed = estimate(1)
    if held - needed < layout.LARGE_BYTES:
        return ""

    fewer = next((count for count in range(2, slices) if slices % count == 0), None)
    if fewer is not None and _is_split(params, worker_axis):
        advice = (
            f"write worker_axis={worker_axis!r}, workers={fewer} for {fewer} workers that each split the "
            f"model over {slices // fewer} slices, with about {format_bytes(estimate(fewer))}"
        )
    elif workers > slices:
        advice = f"write workers={slices}, so that the workers do not share devices"
    else:
        advice = (
            "choose a worker_axis that does not split the model, or split it along another axis too"
        )
    return (
        f"with {workers} workers on the {slices} slices along {worker_axis!r}, each device holds "
        f"{format_bytes(held)} of state, where a single worker needs about {format_bytes(needed)}; {advice}"
    )


def _is_split(params: PyTree, axis: str) -> bool:
    return any(axis in collect_axes(x.sharding.spec) for x in jax.tree.leaves(params))


def _estimate_bytes(
    state: State, params: PyTree, sizes: Mapping[str, int], worker_axis: str, workers: int
) -> int:
    """The state on a device, for a number of workers that divides their axis.

    An array with the shape of a parameter has its layout, and any other keeps the one that it has.
    """
    sizes = {**sizes, worker_axis: sizes[worker_axis] // workers}
    specs = {x.shape: x.sharding.spec for x in jax.tree.leaves(params)}

    def count(x: jax.ShapeDtypeStruct, first: int) -> int:
        shape = x.shape[first:]
        own_spec = PartitionSpec(*x.sharding.spec[first:])
        axes = collect_axes(specs.get(shape, own_spec))
        return _count_bytes(x, shape) // math.prod(sizes.get(axis, 1) for axis in axes)

    shared = sum(count(x, 0) for x in jax.tree.leaves(state.shared))
    return shared + sum(count(x, 1) for x in jax.tree.leaves(state.local))


def _count_bytes(x: jax.ShapeDtypeStruct, shape: tuple[int, ...]) -> int:
    return math.prod(shape) * x.dtype.itemsize
