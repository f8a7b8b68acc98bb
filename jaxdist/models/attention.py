"""Attention by the fastest kernel of the chips that a program is compiled for.

Dao et al., FlashAttention: Fast and Memory-Efficient Exact Attention with IO-Awareness, NeurIPS 2022.
arXiv:2205.14135
"""

from functools import partial
from typing import Any, Literal

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec

Attention = Literal["xla", "cudnn"]

# Below this length XLA is as fast as a kernel on TPUs, whose blocks have at most so many positions.
BLOCK = 512
# The mesh axes over which a worker may be spread, for [batch, length, heads, size].
AXES = ("fsdp", None, "model", None)


def attend(
    query: jax.Array,
    key: jax.Array,
    value: jax.Array,
    *,
    causal: bool,
    implementation: Attention | None = None,
    segments: jax.Array | None = None,
) -> jax.Array:
    """Attention of a sequence to itself; all arrays are [batch, length, heads, size].

    Args:
      query: the queries.
      key: the keys. With fewer heads than the queries, each serves a group of consecutive query heads.
      value: the values, with the heads of the keys.
      causal: whether a position attends only to itself and to those before it.
      implementation: as in `jax.nn.dot_product_attention`. None: chosen while the program is lowered, for the
        platform that it is for. All are equal within rounding.
      segments: integers [batch, length]; a position attends only to those in the same segment.
    """
    plain = partial(_plain, causal=causal)
    given = (query, key, value) if segments is None else (query, key, value, segments)
    by_xla = partial(plain, implementation="xla")
    if implementation:
        return plain(*given, implementation=implementation)
    kernels = {}
    # An exported program may have a symbolic batch size, which the kernels do not support.
    if all(isinstance(length, int) for length in query.shape):
        split = _partition_spec(key.shape)
        if split is not None and _fits_splash(query):
            kernels["tpu"] = _on_each_device(partial(splash, causal=causal), split, len(given))
        # XLA can partition cuDNN's kernel, but not inside a `shard_map`. Without a mesh the program may be
        # exported for several platforms, which JAX rejects with that kernel, so only a process with a GPU
        # uses it then.
        inside = jax.sharding.get_abstract_mesh().manual_axes
        unmapped_gpu = not inside and jax.default_backend() == "gpu"
        if (split is not None or unmapped_gpu) and _fits_cudnn(*given):
            kernels["cuda"] = _on_each_device(
                partial(plain, implementation="cudnn"), split, len(given)
            )
    if not kernels:
        return by_xla(*given)
    return jax.lax.platform_dependent(*given, default=by_xla, **kernels)


def _plain(
    query: jax.Array,
    key: jax.Array,
    value: jax.Array,
    segments: jax.Array | None = None,
    *,
    causal: bool,
    implementation: Attention,
) -> jax.Array:
    mask = None if segments is None else segments[:, None, :, None] == segments[:, None, None, :]
    return jax.nn.dot_product_attention(
        query, key, value, mask=mask, is_causal=causal, implementation=implementation
    )


def splash(
    query: jax.Array,
    key: jax.Array,
    value: jax.Array,
    segments: jax.Array | None = None,
    *,
    causal: bool,
    most: int = BLOCK,
    interpret: bool = False,
) -> jax.Array:
    """Attention by JAX's TPU kernel, which holds the scores of one block of at most `most` positions."""
    from jax.experimental.pallas.ops.tpu import splash_attention as kernels

    _, length, heads, size = query.shape
    count = -(-length // most)
    block = -(-length // count // 128) * 128  # in multiples of the lanes of a TPU
    padded = count * block
    # One kernel for all gradients is faster, but holds that of the queries once for each block.
    fused = count <= 8
    blocks = kernels.BlockSizes(
        block_q=block,
        block_kv=block,
        block_kv_compute=block,
        block_q_dkv=block,
        block_kv_dkv=block,
        block_kv_dkv_compute=block,
        block_q_dq=None if fused else block,
        block_kv_dq=None if fused else block,
        use_fused_bwd_kernel=fused,
    )
    mask = (kernels.CausalMask if causal else kernels.FullMask)((padded, padded))
    kernel = kernels.make_splash_mha_single_device(
        kernels.MultiHeadMask([mask] * heads), block_sizes=blocks, interpret=interpret
    )
    filled = None
    # With a causal mask no position attends to those that fill up the last block.
    if padded > length and not causal:
        real = jnp.arange(padded) < length
        filled = kernels.SegmentIds(jnp.ones(padded, jnp.int32), real.astype(jnp.int32))

    def by_heads(x: jax.Array) -> jax.Array:
        return jnp.pad(x, ((0, 0), (0, padded - length), (0, 0), (0, 0))).swapaxes(1, 2)

    # In 16 bits the factor itself would be rounded, and all scores with it.
    scaled = (query.astype(jnp.float32) * size**-0.5).astype(query.dtype)
    of_example: Any = partial(kernel, segment_ids=filled)
    arrays: list[Any] = [*map(by_heads, (scaled, key, value))]
    if segments is not None:
        numbers = jnp.pad(
            segments.astype(jnp.int32), ((0, 0), (0, padded - length)), constant_values=-1
        )
        of_example, arrays = kernel, [*arrays, kernels.SegmentIds(numbers, numbers)]
    attended = jax.vmap(of_example)(*arrays)
    return attended.swapaxes(1, 2)[:, :length]


def _partition_spec(shape: tuple[Any, ...]) -> PartitionSpec | None:
    """How arrays of this shape are sharded over the devices of a worker; None if that is unknown.

    XLA cannot partition a TPU kernel, so each device calls it for its own shard. Outside of a mesh JAX does
    not tell whether a program is for several devices.
    """
    mesh = jax.sharding.get_abstract_mesh()
    spread = {axis for axis in mesh.auto_axes if mesh.shape[axis] > 1}
    if mesh.empty or mesh.explicit_axes or not spread <= {*AXES}:
        return None
    return PartitionSpec(
        *(
            axis if axis in spread and length % mesh.shape[axis] == 0 else None
            for axis, length in zip(AXES, shape, strict=True)
        )
    )


def _on_each_device(kernel: Any, split: PartitionSpec | None, arguments: int) -> Any:
    axes = {*jax.sharding.get_abstract_mesh().auto_axes}
    if split is None or not axes:
        return kernel
    specs = (split, split, split, PartitionSpec(*split[:2]))[:arguments]
    return jax.shard_map(kernel, in_specs=specs, out_specs=split, axis_names=axes, check_vma=False)


def _fits_splash(query: jax.Array) -> bool:
    return query.shape[1] >= BLOCK and query.dtype in (jnp.float32, jnp.bfloat16)


def _fits_cudnn(*given: jax.Array) -> bool:
    """Whether cuDNN is installed and has a kernel, also for the gradient."""
    by_cudnn = partial(_plain, causal=False, implementation="cudnn")
    like = [jax.ShapeDtypeStruct(x.shape, x.dtype) for x in given]
    try:
        jax.eval_shape(lambda *args: jax.vjp(by_cudnn, *args)[0], *like)
    except (RuntimeError, ValueError):
        return False
    if jax.default_backend() != "gpu":
        return True
    # cuDNN needs Ampere (8.0), but tracing does not check that. AMD's capabilities are names, not numbers.
    capability = str(getattr(jax.local_devices()[0], "compute_capability", ""))
    major = capability.split(".")[0]
    return major.isdigit() and int(major) >= 8
