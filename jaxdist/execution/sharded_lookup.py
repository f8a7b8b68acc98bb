"""Looks up the rows of an embedding table shard by shard, if a worker has several mesh axes.

With several workers, XLA's partitioner aborts the process at a lookup in a table that is split on such a
mesh, and at its gradient. Here every device looks up all tokens in some columns of the table.
"""

from collections.abc import Callable
from typing import Any

import jax
from jax import lax
from jax.sharding import PartitionSpec

from jaxdist.worker import accumulation_dtype, devices, layout
from jaxdist.worker.scope import Layouts

_FLAGS = "indices_are_sorted", "unique_indices", "mode"


def gather(
    layouts: Layouts, options: dict[str, Any], table: Any, *_: Any
) -> Callable[..., Any] | None:
    """The rewrite of a gather that takes whole rows of a split matrix of parameters; None for any other."""
    numbers, (*sizes, width) = options["dimension_numbers"], options["slice_sizes"] or (0,)
    specs = _specs(layouts, table, numbers.start_index_map, numbers.offset_dims, width)
    flags = {name: options[name] for name in (*_FLAGS, "fill_value")}

    def of_shard(shard: jax.Array, indices: jax.Array) -> jax.Array:
        return lax.gather(shard, indices, numbers, (*sizes, shard.shape[-1]), **flags)

    return layout.on_shards(of_shard, specs[:2], specs[2]) if specs else None


def scatter_add(
    layouts: Layouts, options: dict[str, Any], table: Any, _: Any, rows: Any
) -> Callable[..., Any] | None:
    """The same for the gradient of such a gather, which is summed in at least float32."""
    numbers, wide = options["dimension_numbers"], accumulation_dtype(table.dtype)
    window = numbers.update_window_dims
    width = rows.shape[window[-1]] if window else 0
    specs = _specs(layouts, table, numbers.scatter_dims_to_operand_dims, window, width)
    flags = {name: options[name] for name in _FLAGS}

    def of_shard(shard: jax.Array, indices: jax.Array, rows: jax.Array) -> jax.Array:
        total = lax.scatter_add(shard.astype(wide), indices, rows.astype(wide), numbers, **flags)
        return total.astype(shard.dtype)

    return layout.on_shards(of_shard, specs, specs[0]) if specs else None


def _specs(
    layouts: Layouts, table: Any, indexed: tuple[int, ...], window: tuple[int, ...], width: int
) -> tuple[PartitionSpec, PartitionSpec, PartitionSpec] | None:
    """The layouts of the table, the indices and the rows, if the operation has to be rewritten."""
    axes, matrix = layout.axes(), table.shape[-2:]
    spec = next((of for shape, of in layouts if shape == matrix and any(of)), None)
    if spec is None or len(axes) < 2 or devices.size() == 1:
        return None
    if tuple(indexed) != (table.ndim - 2,) or not 1 < width == matrix[-1]:
        return None
    held = tuple(a for a in layout.names_of(spec, 2)[-1] if a in axes)
    columns = layout.completed((width,), [held], axes)
    of_table, of_rows = (PartitionSpec(*[None] * d, *columns) for d in (table.ndim - 1, window[-1]))
    return of_table, PartitionSpec(), of_rows
