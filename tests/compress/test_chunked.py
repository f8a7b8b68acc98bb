"""Top-k in chunks: what it keeps, how it rounds, and how few bytes travel."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from references.compressed import in_chunks, top
from support import compiled_steps

import jaxdist as jd

PAPER = jd.compress.chunked_top_k(64, chunk=4096, bits=2)


def loss(x, target, key):
    return jnp.sum((x - target) ** 2), {}


def back(compressor, x):
    both = jax.jit(lambda x: compressor.decode(compressor.encode(jax.random.key(0), x), x))
    return np.asarray(both(x))


def rounded(k, bits):
    """The rule of the docstring, for one chunk."""

    def compress(v):
        kept = top(k)(v)
        levels = np.round(2 ** (bits - 1) * kept / np.abs(v).max())
        return levels * (levels @ kept) / (levels @ levels)

    return compress


@pytest.mark.parametrize(
    ("k", "chunk", "size"), [(3, 10, 32), (4, 300, 1000), (1, 1, 3), (4, 64, 3)]
)
def test_the_largest_of_each_chunk_are_kept(k, chunk, size):
    x = np.random.default_rng(0).normal(size=size).astype(np.float32)
    result = back(jd.compress.chunked_top_k(k, chunk=chunk), x)
    np.testing.assert_array_equal(result, in_chunks(top(k), chunk)(x))


@pytest.mark.parametrize("bits", [1, 2, 5])
def test_values_are_rounded_as_documented_even_next_to_an_outlier(x64, bits):
    x = np.random.default_rng(1).standard_cauchy(size=203)
    result = back(jd.compress.chunked_top_k(8, chunk=50, bits=bits), x)
    np.testing.assert_allclose(result, in_chunks(rounded(8, bits), 50)(x), rtol=1e-12)


def test_zeros_stay_zeros():
    x = np.zeros(2 * 4096, np.float32)
    x[77] = -3
    np.testing.assert_array_equal(back(PAPER, x), x)


def test_the_compiled_step_sends_112_bytes_and_a_scale_for_a_chunk():
    feedback = jd.compress.error_feedback(PAPER, decay=0.95)
    algorithm = jd.diloco(optax.sgd(0.1), optax.sgd(1.0), period=1, compressor=feedback)
    trainer = jd.execute(algorithm, loss, workers=4, metrics="workers")
    lowered = trainer.lower(jnp.zeros((96, 128)), np.zeros(4, np.float32))
    assert compiled_steps.read(lowered.compile().as_text()).always == 3 * (112 + 4)


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda: jd.compress.chunked_top_k(9, chunk=8), "a k that is from 1 to 8"),
        (lambda: jd.compress.chunked_top_k(1, chunk=8, bits=0), "bits that is from 1 to 8"),
        (lambda: jd.compress.error_feedback(PAPER, decay=1.5), "write decay=0.95"),
    ],
)
def test_numbers_out_of_range_are_rejected(make, words):
    with pytest.raises(jd.Refused, match=words):
        make()
