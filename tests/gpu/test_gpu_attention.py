"""cuDNN's attention and its gradients equal those of NumPy in float64. A rehearsal emulates the kernel."""

from contextlib import nullcontext
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from cases import sample
from one_gpu import is_rehearsal, measure_error
from stand_ins import emulated_cudnn
from trajectories import mesh_of

from jaxdist.models.attention import attend

pytestmark = [pytest.mark.gpu, pytest.mark.medium, pytest.mark.usefixtures("standard_promotion")]


class Case(NamedTuple):
    """The sizes of an attention.

    Attributes:
      documents: the number of documents in each row; None means two rows without segments.
      numbers: the segment numbers repeat after so many documents.
      workers: the size of a `vmap` around the attention; 0 means none.
      needs_cudnn: whether it is a fault if the attention does without cuDNN.
    """

    length: int = 256
    heads: int = 4
    key_heads: int = 2
    size: int = 64
    causal: bool = True
    documents: tuple[int, ...] | None = None
    numbers: int = 10_000
    workers: int = 0
    dtype: Any = jnp.bfloat16
    has_mesh: bool = True
    needs_cudnn: bool = True


CASES = {
    "causal": Case(key_heads=4),
    "not causal": Case(key_heads=4, causal=False),
    "grouped heads": Case(length=1024, heads=8, size=128),
    "one key head": Case(key_heads=1, size=32),
    "few documents": Case(length=512, documents=(5, 1, 3)),
    "few documents, not causal": Case(documents=(5, 2), causal=False),
    "many documents": Case(length=1024, size=128, documents=(40, 33)),
    "very many documents": Case(length=512, documents=(300, 512)),
    "few and many documents": Case(length=512, documents=(2, 100, 16, 17)),
    "a segment number returns": Case(length=128, documents=(5, 3), numbers=2),
    "vmap": Case(workers=4),
    "vmap with documents": Case(length=100, heads=9, key_heads=3, documents=(5, 2), workers=3),
    "odd length": Case(length=127, size=32, needs_cudnn=False),
    "odd length with documents": Case(length=127, documents=(3, 20), needs_cudnn=False),
    "64 modulo 128": Case(length=192),
    "64 modulo 128 with few documents": Case(length=192, documents=(3, 4)),
    "64 modulo 128 with many documents": Case(length=192, documents=(40, 150)),
    "64 modulo 128 with a number that returns": Case(length=320, documents=(6, 9), numbers=3),
    "float16": Case(dtype=jnp.float16),
    "float16 with documents": Case(documents=(4, 60), dtype=jnp.float16),
    "documents without a mesh": Case(length=192, documents=(3, 40), has_mesh=False),
}
REHEARSED = ["not causal", "a segment number returns", "vmap", "float16"]


def draw_segments(rng, case):
    """Segment numbers `[rows, length]`, with documents of random lengths."""
    rows = []
    for count in case.documents * (case.workers or 1):
        starts = rng.choice(np.arange(1, case.length), count - 1, replace=False)
        rows.append(np.cumsum(np.isin(np.arange(case.length), starts)) % case.numbers)
    return np.array(rows, np.int32)


def attend_by_numpy(query, key, value, cotangent, segments, *, causal):
    """The result, and the gradients of query, key and value."""
    rows, length, heads, size = query.shape
    group = heads // key.shape[2]
    q, k, v, g = (np.float64(x).swapaxes(1, 2) for x in (query, key, value, cotangent))
    k, v = (np.repeat(x, group, axis=1) for x in (k, v))

    allowed = np.tri(length, dtype=bool) if causal else np.ones((length, length), bool)
    if segments is not None:
        allowed = allowed & (segments[:, None, :, None] == segments[:, None, None, :])
    weights = np.exp(q @ k.mT / np.sqrt(size)) * allowed
    weights /= weights.sum(-1, keepdims=True)
    result = weights @ v

    slopes = weights * (g @ v.mT - (g * result).sum(-1, keepdims=True)) / np.sqrt(size)
    of_key, of_value = (
        x.reshape(rows, -1, group, length, size).sum(2) for x in (slopes.mT @ q, weights.mT @ g)
    )
    return [x.swapaxes(1, 2) for x in (result, slopes @ k, of_key, of_value)]


@pytest.mark.parametrize("name", sample(CASES, REHEARSED))
def test_attention_and_its_gradients_are_those_of_numpy(name):
    case = CASES[name]
    rng = np.random.default_rng(0)
    segments = draw_segments(rng, case) if case.documents else None
    rows = 2 * (case.workers or 1) if segments is None else len(segments)
    arrays = [
        rng.normal(size=(rows, case.length, heads, case.size)).astype(case.dtype)
        for heads in (case.heads, case.key_heads, case.key_heads, case.heads)
    ]
    expected = attend_by_numpy(*arrays, segments, causal=case.causal)

    def attend_with_gradients(query, key, value, cotangent, segments):
        def attention(*arrays):
            return attend(*arrays, causal=case.causal, segments=segments)

        result, pullback = jax.vjp(attention, query, key, value)
        # Without a gradient, JAX calls another kernel.
        return attention(query, key, value), result, *pullback(cotangent)

    inputs = [*arrays, segments]
    if case.workers:
        attend_with_gradients = jax.vmap(attend_with_gradients)
        inputs = jax.tree.map(lambda x: x.reshape(case.workers, -1, *x.shape[1:]), inputs)
    with (
        emulated_cudnn.running() if is_rehearsal() else nullcontext(),
        jax.set_mesh(mesh_of(1)) if case.has_mesh else nullcontext(),
    ):
        program = jax.jit(attend_with_gradients)
        text = program.trace(*inputs).lower(lowering_platforms=("cuda",)).as_text()
        outputs = jax.device_get(program(*inputs))

    # Without a mesh, only a process that has a GPU chooses cuDNN.
    if case.needs_cudnn and (case.has_mesh or not is_rehearsal()):
        calls = [line for line in text.splitlines() if "cudnn$fmha" in line]
        assert any("Backward" in call for call in calls), "the gradient does not call cuDNN"

    epsilon = float(jnp.finfo(case.dtype).eps)
    names = "inference", "result", "gradient of query", "gradient of key", "gradient of value"
    for what, output, right in zip(names, outputs, [expected[0], *expected], strict=True):
        actual = np.float64(output).reshape(right.shape)
        assert measure_error(actual, right) < 2 * epsilon, what
        # A wrong position at the edge of a document would hardly change the norm.
        np.testing.assert_allclose(actual, right, atol=4 * epsilon * abs(right).max(), err_msg=what)
