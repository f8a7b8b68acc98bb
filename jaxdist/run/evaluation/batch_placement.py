"""Puts the batches of an evaluation on a mesh, and splits their examples over the devices of a worker."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jaxdist import worker
from jaxdist.execution.sharding.placement import check_integers, put_global
from jaxdist.processes.global_arrays import on_host
from jaxdist.type_aliases import PyTree
from jaxdist.worker.layout import ExampleAxes, count_example_devices, example_axes


def batch_shardings(
    batch: PyTree, mesh: Mesh, among: ExampleAxes, *, per_worker: bool = False
) -> PyTree:
    """The shardings of an evaluation's batch. As in a step, the devices of a worker share its examples."""
    leading = (worker.AXIS,) if per_worker else ()
    return jax.tree.map(
        lambda x: _sharding(np.shape(x)[len(leading) :], mesh, among, leading), batch
    )


def _sharding(
    shape: tuple[int, ...], mesh: Mesh, among: ExampleAxes, leading: tuple[str, ...]
) -> NamedSharding:
    axes = example_axes(mesh.shape, shape[0], among) if shape else ()
    spec = PartitionSpec(*leading, axes) if axes else PartitionSpec(*leading)
    return NamedSharding(mesh, spec)


def put_rows(batches: Sequence[PyTree], mesh: Mesh, among: ExampleAxes) -> PyTree:
    """Puts one batch on each index of the worker axis: leaves `[batches, examples, ...]`.

    The batches have equal shapes, and nothing changes their arrays afterwards.

    Raises:
      Refused: an integer does not fit into 32 bits, which JAX would truncate without a warning.
    """

    def put_leaf(path: Any, *rows: Any) -> jax.Array:
        for row in rows:
            if not isinstance(row, jax.Array):
                check_integers(f"batch{jax.tree_util.keystr(path)}", row)
        sharding = _sharding(np.shape(rows[0]), mesh, among, (worker.AXIS,))
        if isinstance(rows[0], int | float | complex):  # Python numbers keep their weak type.
            return put_global(jnp.stack([jnp.asarray(row) for row in rows]), sharding)

        shape = (len(rows), *np.shape(rows[0]))
        indices = sharding.addressable_devices_indices_map(shape)
        arrays = [
            row if getattr(row, "is_fully_addressable", True) else on_host(row) for row in rows
        ]
        pieces = [_cut_piece(arrays, index) for index in indices.values()]
        buffers = jax.device_put(pieces, list(indices))
        return jax.make_array_from_single_device_arrays(shape, sharding, buffers)

    return jax.tree.map_with_path(put_leaf, *batches)


def _cut_piece(rows: Sequence[Any], index: Any) -> Any:
    """A device's piece of the stacked rows, without stacking them."""
    return rows[index[0].start or 0][(None, *index[1:])]


def split_uneven_examples(batch: PyTree) -> PyTree:
    """Splits a traced batch over all devices that share a worker's examples, if they do not divide it.

    JAX cannot put such a batch on the devices in pieces, and each of them would then compute all of it.
    """
    mesh = jax.sharding.get_abstract_mesh()
    sizes = {name: mesh.shape[name] for name in mesh.auto_axes}
    devices = count_example_devices(sizes)

    def split(x: jax.Array) -> jax.Array:
        if x.ndim == 0 or len(x) < 2 or len(x) % devices == 0:
            return x
        return lax.with_sharding_constraint(x, PartitionSpec(example_axes(sizes, devices)))

    return jax.tree.map(split, batch) if devices > 1 else batch


def count_examples_per_device(batch: PyTree, sizes: Mapping[str, int], among: ExampleAxes) -> int:
    """The largest number of examples of a batch that one device of a mesh computes."""
    lengths = [np.shape(x)[0] for x in jax.tree.leaves(batch) if np.ndim(x)]
    return math.ceil(max(lengths, default=1) / count_example_devices(sizes, among))
