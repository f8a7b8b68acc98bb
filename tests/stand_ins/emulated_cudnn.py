"""Emulates cuDNN's attention on CPUs, so that all of JAX's code above the custom call runs as on a GPU.

The operands mean what XLA declares to cuDNN in `cuda_dnn.cc`. In the packed layout, document `i` begins at
element `offsets[i]` of the flat array, has `lengths[i]` tokens, and owns row `i` of the softmax statistics.
Whatever the kernel would not write is NaN. The gradient uses the statistics and the result that it is given.
"""

import contextlib
from functools import partial

import jax
import jax.numpy as jnp
import pytest
from jax._src.cudnn import fused_attention_stablehlo as cudnn
from jax.interpreters import mlir


@contextlib.contextmanager
def installed(capability=9.0):
    """Lets JAX trace as on a machine with cuDNN and a GPU of this compute capability."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cudnn, "check_cudnn_version", lambda: 91200)
        patch.setattr(cudnn, "check_compute_capability", lambda least: capability >= float(least))
        yield patch


@contextlib.contextmanager
def running(capability=9.0):
    """Also makes CPUs take the branch for GPUs."""
    usual = jax.lax.platform_dependent

    def as_on_gpu(*args, **branches):
        return usual(*args, **branches | ({"cpu": branches["cuda"]} if "cuda" in branches else {}))

    with installed(capability) as patch:
        patch.setattr(jax.lax, "platform_dependent", as_on_gpu)
        yield patch


def _places(x, lengths, offsets):
    """The flat indices [documents, length, heads, size] in `x`; those after a document are out of range."""
    rows, length = x.shape[:2]
    lengths = lengths.ravel() if lengths.size else jnp.full(rows, length)
    starts = offsets.ravel()[: lengths.size] if offsets.size else jnp.arange(rows) * x[0].size
    places = starts.reshape(-1, 1, 1, 1) + jnp.arange(x[0].size).reshape(x[:1].shape)
    return jnp.where((jnp.arange(length)[None] < lengths[:, None])[..., None, None], places, x.size)


def _read(x, places):
    return x.astype(jnp.float32).ravel().at[places].get(mode="fill", fill_value=0)


def _written(like, places, values):
    unwritten = jnp.full(like.size, jnp.nan, like.dtype)
    return unwritten.at[places].set(values.astype(like.dtype), mode="drop").reshape(like.shape)


def _kernel(*operands, is_backward, scale, mask_type, variadic_args, layout, **options):
    query, key, value, bias, q_lengths, kv_lengths, q_offsets, kv_offsets = operands[:8]
    assert (layout, options["dropout_rate"], options["sliding_window_length"]) == (0, 0, None)
    of_q, of_kv = _places(query, q_lengths, q_offsets), _places(key, kv_lengths, kv_offsets)
    group = query.shape[2] // key.shape[2]
    q, (k, v) = _read(query, of_q), (jnp.repeat(_read(x, of_kv), group, 2) for x in (key, value))
    scores = scale * jnp.einsum("bthd,bshd->bhts", q, k)
    scores += bias.astype(jnp.float32) if variadic_args[0] else 0
    allowed = jnp.broadcast_to((of_kv < key.size)[:, None, None, :, 0, 0], scores.shape)
    scores = jnp.where(jnp.tril(allowed) if "CAUSAL" in mask_type.name else allowed, scores, -1e30)
    statistics = operands[10] if is_backward else jax.nn.logsumexp(scores, axis=-1)
    weights = jnp.exp(scores - statistics[..., None])
    if not is_backward:
        result = _written(query, of_q, jnp.einsum("bhts,bshd->bthd", weights, v))
        return [result, statistics] if options["is_training"] else [result]
    result, cotangent = (_read(x, of_q) for x in operands[11:13])
    mean = jnp.einsum("bthd,bthd->bht", cotangent, result)[..., None]
    slopes = weights * (jnp.einsum("bthd,bshd->bhts", cotangent, v) - mean)
    gradients = [_written(query, of_q, scale * jnp.einsum("bhts,bshd->bthd", slopes, k))]
    for left, right in ((scale * slopes, q), (weights, cotangent)):
        by_head = jnp.einsum("bhts,bthd->bshd", left, right)
        gradients.append(_written(key, of_kv, by_head.reshape(*of_kv.shape[:3], group, -1).sum(3)))
    if variadic_args[1]:
        shared = [axis for axis in (0, 1) if bias.shape[axis] == 1]
        gradients.append(slopes.sum(shared, keepdims=True).astype(bias.dtype))
    return gradients


for primitive in (cudnn._dot_product_attention_fwd_p, cudnn._dot_product_attention_bwd_p):
    emulation = partial(_kernel, is_backward=primitive is cudnn._dot_product_attention_bwd_p)
    mlir.register_lowering(primitive, mlir.lower_fun(emulation), platform="cpu")
