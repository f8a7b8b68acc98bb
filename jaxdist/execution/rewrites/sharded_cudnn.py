"""Calls cuDNN's attention shard by shard, if a worker has mesh axes of its own.

JAX partitions this kernel with `custom_partitioning`, which fails inside the `shard_map` over the workers.
Here each device gets some rows, along the axes of the examples, and some heads, along another axis.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import jax
from jax.sharding import PartitionSpec

from jaxdist.adapter.annotations import collect_axes
from jaxdist.jaxprs import Primitive
from jaxdist.utils import compat
from jaxdist.worker import layout


def rules() -> dict[Primitive, Callable[..., Any]]:
    """The rewrites of the kernel and of its gradient."""
    if (cudnn := compat.cudnn_attention()) is None:
        return {}
    forward, backward = cudnn.primitives
    return {forward: partial(_forward, forward), backward: partial(_backward, backward)}


def _forward(kernel: Primitive, options: dict[str, Any], *operands: Any) -> Callable[..., Any]:
    specs, of_statistics = _specs(options, *operands)
    results = [specs[0], of_statistics] if options["is_training"] else specs[:1]
    return layout.on_shards(lambda *shards: [*kernel.bind(*shards, **options)], (*specs,), results)


def _backward(kernel: Primitive, options: dict[str, Any], *operands: Any) -> Callable[..., Any]:
    specs, of_statistics = _specs(options, *operands)
    specs[10:13] = of_statistics, specs[0], specs[0]  # the statistics, the result and its cotangent
    _, has_bias_gradient = options["variadic_args"]
    # Devices that share a bias each have a term of its gradient.
    sharing_axes = [x for x in jax.tree.leaves([*specs[0]]) if x not in collect_axes(specs[3])]
    of_terms = PartitionSpec(tuple(sharing_axes), *specs[3])

    def of_shards(*shards: jax.Array) -> Any:
        results = kernel.bind(*shards, **options)
        return [*results[:3]], [term[None] for term in results[3:]]

    def gradients(*arrays: jax.Array) -> list[jax.Array]:
        results = specs[:3], [of_terms] * has_bias_gradient
        of_inputs, terms = layout.on_shards(of_shards, (*specs,), results)(*arrays)
        # Each device has one term, so this is an all-reduce.
        return [*of_inputs, *(jax.lax.reduce_sum(x, (0,)) for x in terms)]

    return gradients


def _specs(options: dict[str, Any], *operands: Any) -> tuple[list[PartitionSpec], PartitionSpec]:
    """The layouts of the operands, and that of the softmax statistics.

    The operands begin with query, key, value, bias, two lengths, two offsets and two page tables. Those that
    a call does not use are empty.
    """
    _, key, _, bias, *lengths_and_offsets, page_table = operands[:9]
    # Page tables and score functions may refer to any row or head, so every device then computes all.
    axes = {} if page_table.size or options.get("score_mod") else layout.axes()
    has_heads_first = options["layout"] == 1
    rows = layout.example_axes(axes, key.shape[0]) or None
    head_count = key.shape[1 if has_heads_first else 2]
    head_axes = [name for name in layout.parameter_only_axes() if name in axes]
    heads = next((name for name in head_axes if head_count % axes[name] == 0), None)
    specs = [
        PartitionSpec(rows, heads) if has_heads_first else PartitionSpec(rows, None, heads)
    ] * 3
    of_bias = zip((rows, heads), bias.shape, strict=False)
    specs.append(PartitionSpec(*(axis if length > 1 else None for axis, length in of_bias)))
    specs += [PartitionSpec(rows if x.size else None) for x in lengths_and_offsets]
    return specs + [PartitionSpec()] * (len(operands) - len(specs)), PartitionSpec(rows, heads)
