"""Looks up the rows of an embedding table shard by shard, if a worker has several mesh axes.

With several workers, XLA's partitioner aborts the process at a lookup in a table that is split on such a
mesh, and at its gradient. Here every device looks up all tokens in some columns of the table.
The same happens when a loss takes its labels from split logits, so every device gets whole rows of those.

This rewrite moves a table whose rows are split into a layout by columns, in every step. The built-in models
avoid that memory and traffic with `decoder.embedded`, which also works while the rewrites are switched off.
"""

from collections.abc import Callable
from typing import Any

import jax
from jax import lax
from jax.sharding import PartitionSpec

from jaxdist.worker import accumulation_dtype, devices, layout
from jaxdist.worker.scope import Layouts

_FLAGS = "indices_are_sorted", "unique_indices", "mode"


Specs = tuple[PartitionSpec, PartitionSpec, PartitionSpec]


def gather(
    layouts: Layouts, options: dict[str, Any], table: Any, _: Any
) -> Callable[..., Any] | None:
    """The rewrite of a gather of rows of a split parameter, or of labels from logits; None for any other."""
    numbers, sizes = options["dimension_numbers"], options["slice_sizes"]
    indexed, window = numbers.start_index_map, numbers.offset_dims
    batch = dict(
        zip(numbers.start_indices_batching_dims, numbers.operand_batching_dims, strict=True)
    )
    specs = _specs(layouts, table, indexed, window, sizes[-1] if sizes else 0, batch)
    flags = {name: options[name] for name in (*_FLAGS, "fill_value")}

    def of_shard(shard: jax.Array, indices: jax.Array) -> jax.Array:
        return lax.gather(shard, indices, numbers, tuple(map(min, sizes, shard.shape)), **flags)

    return layout.on_shards(of_shard, specs[:2], specs[2]) if specs else None


def scatter_add(
    layouts: Layouts, options: dict[str, Any], table: Any, _: Any, rows: Any
) -> Callable[..., Any] | None:
    """The same for the gradient of such a gather, which is summed in at least float32."""
    numbers, wide = options["dimension_numbers"], accumulation_dtype(table.dtype)
    indexed, window = numbers.scatter_dims_to_operand_dims, numbers.update_window_dims
    batch = dict(
        zip(numbers.scatter_indices_batching_dims, numbers.operand_batching_dims, strict=True)
    )
    specs = _specs(layouts, table, indexed, window, rows.shape[window[-1]] if window else 0, batch)
    flags = {name: options[name] for name in _FLAGS}

    def of_shard(shard: jax.Array, indices: jax.Array, rows: jax.Array) -> jax.Array:
        total = lax.scatter_add(shard.astype(wide), indices, rows.astype(wide), numbers, **flags)
        return total.astype(shard.dtype)

    return layout.on_shards(of_shard, specs, specs[0]) if specs else None


def _specs(
    layouts: Layouts,
    table: Any,
    indexed: tuple[int, ...],
    window: tuple[int, ...],
    width: int,
    batch: dict[int, int],
) -> Specs | None:
    """The layouts of the table, the indices and the rows, if the operation has to be rewritten.

    `batch` maps each batch dimension of the indices to that of the table.
    """
    axes, split = layout.axes(), {shape: spec for shape, spec in layouts if any(spec)}
    if len(axes) < 2 or devices.size() == 1:
        return None
    last, matrix = table.ndim - 1, table.shape[-2:]
    if tuple(indexed) == (last,) and batch and batch == {d: d for d in range(last)} and not window:
        if not any(table.shape[last] in shape for shape in split):
            return None
        by_examples = layout.example_axes(axes, table.shape[0])
        spec = layout.complete_spec(table.shape[:last], [by_examples, *[()] * (last - 1)], axes)
        return spec, spec, spec
    if tuple(indexed) != (last - 1,) or matrix not in split or not 1 < width == matrix[-1]:
        return None
    held = tuple(a for a in layout.axes_by_dimension(split[matrix], 2)[-1] if a in axes)
    columns = layout.complete_spec((width,), [held], axes)
    of_table, of_rows = (PartitionSpec(*[None] * d, *columns) for d in (last, window[-1]))
    return of_table, PartitionSpec(), of_rows
