"""Looks up the rows of an embedding table shard by shard, if a worker has several mesh axes.

With several workers, XLA's partitioner aborts the process at a lookup in a table that is split on such a
mesh, and at its gradient. Here every device looks up all tokens in some columns of the table.
The same happens when a loss takes its labels from split logits, so every device gets whole rows of those.

This rewrite moves a table whose rows are split into a layout by columns, in every step. The built-in models
avoid that memory and traffic with `decoder.embedded`, which also works while the rewrites are switched off.
"""

from typing import Any, NamedTuple

import jax
from jax import lax
from jax.sharding import PartitionSpec

from jaxdist.execution.rewrites.rewriter import Replacement
from jaxdist.worker import accumulation_dtype, devices, layout
from jaxdist.worker.scope import Layouts

_FLAGS = ("indices_are_sorted", "unique_indices", "mode")


class _Lookup(NamedTuple):
    """What a gather has in common with the scatter that is its gradient.

    Attributes:
      indexed: the dimensions of the table that the indices choose from.
      window: the dimensions of the rows that are slices of the table.
      width: the length of the last of these slices.
      batch: maps each batch dimension of the indices to that of the table.
    """

    indexed: tuple[int, ...]
    window: tuple[int, ...]
    width: int
    batch: dict[int, int]


class _Specs(NamedTuple):
    """The layouts in which each device does its part of a lookup."""

    table: PartitionSpec
    indices: PartitionSpec
    rows: PartitionSpec


def gather(
    layouts: Layouts, params: dict[str, Any], table: jax.ShapeDtypeStruct, _: jax.ShapeDtypeStruct
) -> Replacement | None:
    """The rewrite of a gather of rows of a split parameter, or of labels from logits; None for any other."""
    numbers = params["dimension_numbers"]
    sizes = params["slice_sizes"]
    lookup = _Lookup(
        indexed=tuple(numbers.start_index_map),
        window=numbers.offset_dims,
        width=sizes[-1] if sizes else 0,
        batch=dict(
            zip(numbers.start_indices_batching_dims, numbers.operand_batching_dims, strict=True)
        ),
    )
    specs = _choose_specs(layouts, table, lookup)
    if specs is None:
        return None
    flags = {name: params[name] for name in (*_FLAGS, "fill_value")}

    def gather_from_shard(shard: jax.Array, indices: jax.Array) -> jax.Array:
        shard_sizes = tuple(map(min, sizes, shard.shape, strict=True))
        return lax.gather(shard, indices, numbers, shard_sizes, **flags)

    look_up = layout.on_shards(gather_from_shard, (specs.table, specs.indices), specs.rows)
    return lambda table, indices: _split_examples(look_up(table, indices), specs.rows)


def scatter_add(
    layouts: Layouts,
    params: dict[str, Any],
    table: jax.ShapeDtypeStruct,
    _: jax.ShapeDtypeStruct,
    rows: jax.ShapeDtypeStruct,
) -> Replacement | None:
    """The same for the gradient of such a gather, which is summed in at least float32."""
    numbers = params["dimension_numbers"]
    window = numbers.update_window_dims
    lookup = _Lookup(
        indexed=tuple(numbers.scatter_dims_to_operand_dims),
        window=window,
        width=rows.shape[window[-1]] if window else 0,
        batch=dict(
            zip(numbers.scatter_indices_batching_dims, numbers.operand_batching_dims, strict=True)
        ),
    )
    specs = _choose_specs(layouts, table, lookup)
    if specs is None:
        return None
    flags = {name: params[name] for name in _FLAGS}
    wide = accumulation_dtype(table.dtype)

    def add_to_shard(shard: jax.Array, indices: jax.Array, rows: jax.Array) -> jax.Array:
        total = lax.scatter_add(shard.astype(wide), indices, rows.astype(wide), numbers, **flags)
        return total.astype(shard.dtype)

    add = layout.on_shards(add_to_shard, tuple(specs), specs.table)
    return lambda table, indices, rows: add(table, indices, _split_examples(rows, specs.rows))


def _split_examples(rows: jax.Array, spec: PartitionSpec) -> jax.Array:
    """Moves the axes that split a worker's examples from the columns of looked-up rows to their examples.

    XLA does that by an all-to-all. To reach the model's layout in one step it would gather all rows.
    """
    *leading, columns = layout.axes_by_dimension(spec, rows.ndim)
    moved = [name for name in layout.example_axes(layout.axes(), len(rows)) if name in columns]
    if not moved or not leading or any(leading):
        return rows
    kept = tuple(name for name in columns if name not in moved)
    return lax.with_sharding_constraint(rows, PartitionSpec(tuple(moved), *leading[1:], kept))


def _choose_specs(layouts: Layouts, table: jax.ShapeDtypeStruct, lookup: _Lookup) -> _Specs | None:
    """The layouts of a lookup; None if it does not have to be rewritten."""
    axes = layout.axes()
    if len(axes) < 2 or devices.size() == 1:
        return None
    split_params = {shape: spec for shape, spec in layouts if any(spec)}
    last = table.ndim - 1

    # Labels are taken from logits with one index for each row.
    has_index_per_row = bool(lookup.batch) and lookup.batch == {d: d for d in range(last)}
    if lookup.indexed == (last,) and has_index_per_row and not lookup.window:
        classes = table.shape[last]
        if not any(classes in shape for shape in split_params):
            return None
        example_axes = layout.example_axes(axes, table.shape[0])
        spec = layout.complete_spec(table.shape[:last], [example_axes, *[()] * (last - 1)], axes)
        return _Specs(table=spec, indices=spec, rows=spec)

    # An embedding takes whole rows of a parameter.
    matrix_shape = table.shape[-2:]
    if lookup.indexed != (last - 1,) or matrix_shape not in split_params:
        return None
    if lookup.width <= 1 or lookup.width != matrix_shape[-1]:
        return None
    column_axes = layout.axes_by_dimension(split_params[matrix_shape], 2)[-1]
    column_axes = tuple(name for name in column_axes if name in axes)
    columns = layout.complete_spec((lookup.width,), [column_axes], axes)
    return _Specs(
        table=PartitionSpec(*[None] * last, *columns),
        indices=PartitionSpec(),
        rows=PartitionSpec(*[None] * lookup.window[-1], *columns),
    )
