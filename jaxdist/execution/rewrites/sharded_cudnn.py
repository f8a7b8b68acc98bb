"""Calls cuDNN's attention shard by shard, if a worker has mesh axes of its own.

JAX partitions this kernel with `custom_partitioning`, which fails inside the `shard_map` over the workers.
Here each device gets some rows, along the axes of the examples, and some heads, along another axis.
"""

from functools import partial
from typing import Any

import jax
from jax.sharding import PartitionSpec

from jaxdist.adapter.annotations import collect_axes
from jaxdist.execution.rewrites.rewriter import Replacement, Rule
from jaxdist.jaxprs import Primitive
from jaxdist.utils import compat
from jaxdist.worker import layout


def choose_rules() -> dict[Primitive, Rule]:
    """The rewrites of the kernel and of its gradient."""
    cudnn = compat.cudnn_attention()
    if cudnn is None:
        return {}
    forward, backward = cudnn.primitives
    return {
        forward: partial(_rewrite_forward, forward),
        backward: partial(_rewrite_backward, backward),
    }


def _rewrite_forward(
    kernel: Primitive, params: dict[str, Any], *operands: jax.ShapeDtypeStruct
) -> Replacement:
    specs, statistics_spec = _choose_specs(params, *operands)
    query_spec = specs[0]
    out_specs = [query_spec, statistics_spec] if params["is_training"] else [query_spec]
    return layout.on_shards(
        lambda *shards: list(kernel.bind(*shards, **params)), tuple(specs), out_specs
    )


def _rewrite_backward(
    kernel: Primitive, params: dict[str, Any], *operands: jax.ShapeDtypeStruct
) -> Replacement:
    specs, statistics_spec = _choose_specs(params, *operands)
    query_spec = specs[0]
    bias_spec = specs[3]
    # These operands are the statistics, the result of the forward pass, and its cotangent.
    specs[10:13] = [statistics_spec, query_spec, query_spec]

    # Devices that share a bias each have a term of its gradient.
    sharing_axes = [x for x in jax.tree.leaves([*query_spec]) if x not in collect_axes(bias_spec)]
    _, has_bias_gradient = params["variadic_args"]
    term_specs = [PartitionSpec(tuple(sharing_axes), *bias_spec)] if has_bias_gradient else []

    def call_kernel(*shards: jax.Array) -> tuple[list[jax.Array], list[jax.Array]]:
        results = kernel.bind(*shards, **params)
        return list(results[:3]), [term[None] for term in results[3:]]

    def gradients(*arrays: jax.Array) -> list[jax.Array]:
        call_on_shards = layout.on_shards(call_kernel, tuple(specs), (specs[:3], term_specs))
        input_gradients, terms = call_on_shards(*arrays)
        # Each device has one term, so this is an all-reduce.
        return [*input_gradients, *(jax.lax.reduce_sum(x, (0,)) for x in terms)]

    return gradients


def _choose_specs(
    params: dict[str, Any], *operands: jax.ShapeDtypeStruct
) -> tuple[list[PartitionSpec], PartitionSpec]:
    """The layouts of the operands, and that of the softmax statistics.

    The operands begin with query, key, value, bias, two lengths, two offsets and two page tables. Those that
    a call does not use are empty.
    """
    _, key, _, bias, *lengths_and_offsets, page_table = operands[:9]
    # Page tables and score functions may refer to any row or head, so every device then computes all.
    axes = {} if page_table.size or params.get("score_mod") else layout.axes()
    has_heads_first = params["layout"] == 1
    head_count = key.shape[1 if has_heads_first else 2]
    row_axes = layout.example_axes(axes, key.shape[0]) or None
    candidates = [name for name in layout.parameter_only_axes() if name in axes]
    head_axis = next((name for name in candidates if head_count % axes[name] == 0), None)

    statistics_spec = PartitionSpec(row_axes, head_axis)
    query_spec = statistics_spec if has_heads_first else PartitionSpec(row_axes, None, head_axis)
    bias_axes = zip((row_axes, head_axis), bias.shape, strict=False)
    bias_spec = PartitionSpec(*(axis if length > 1 else None for axis, length in bias_axes))
    specs = [query_spec, query_spec, query_spec, bias_spec]
    specs += [PartitionSpec(row_axes if x.size else None) for x in lengths_and_offsets]
    specs += [PartitionSpec()] * (len(operands) - len(specs))
    return specs, statistics_spec
