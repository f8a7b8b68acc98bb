"""With a memory of what they left out compressed methods settle where the same without it stall."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest
import references
from cases import sample
from support.compressed_methods import QUIET, W, end, one_way, path

import jaxdist as jd
from jaxdist.compress import CATALOGUE

C = jd.compress


def points(algorithm, steps):
    """Where all workers are in the end."""
    return path(algorithm, QUIET, steps=steps, devices=1)[steps:].reshape(W, 5)


MEMORIES = {
    "top_k": C.top_k(0.3),
    "sign": C.sign(),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", sample(MEMORIES, ["top_k"]))
@pytest.mark.essential
def test_with_error_feedback_all_reduce_converges_and_without_it_stalls(x64, name):
    """The workers' gradients do not vanish at the minimiser of their mean; a stall is their compression."""
    naive = C.contractive(MEMORIES[name])
    optimizer = optax.sgd(0.05)
    stalled = end(jd.all_reduce(optimizer, compressor=naive), 400)
    owed = end(jd.all_reduce(optimizer, compressor=C.error_feedback(MEMORIES[name])), 400)
    known = end(jd.all_reduce(optimizer, compressor=C.ef21(MEMORIES[name])), 400)
    assert stalled > 0.02
    assert owed < stalled / 3
    assert known < 1e-4


def with_memory(method, compressor):
    """The same method with the naive compressor, with a memory, and with nothing left out."""
    naive, known, exact = C.contractive(compressor), C.ef21(compressor), C.cast(jnp.float64)
    ring = jd.topology.ring(W)
    if method == "all_reduce":
        return [jd.all_reduce(optax.sgd(0.05), compressor=c) for c in (naive, known, exact)]
    if method == "diloco":
        optimizers = optax.sgd(0.02), optax.sgd(0.3)
        return [jd.diloco(*optimizers, period=2, compressor=c) for c in (naive, known, exact)]
    optimizer = optax.sgd(0.02)
    both = [jd.choco(optimizer, ring, c, consensus_step=0.2) for c in (compressor, exact)]
    return [jd.gossip(optimizer, ring, compressor=compressor), *both]


# Blocks of matrices leave nothing out of five numbers.
OF_VECTORS = [
    name for name in CATALOGUE if name not in ("dct_top_k of blocks", "summed in bfloat16")
]


@pytest.mark.medium
def test_sums_in_bfloat16_take_float64_and_no_estimate_that_would_keep_their_errors(x64):
    summed = CATALOGUE["summed in bfloat16"]()
    assert end(jd.all_reduce(optax.sgd(0.05), compressor=summed), 400) < 0.01
    with pytest.raises(jd.Refused, match="write summed=False"):
        C.ef21(summed)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "name"),
    [*(("all_reduce", name) for name in OF_VECTORS), ("diloco", "int8"), ("gossip", "int8")],
)
def test_every_compressor_converges_with_error_feedback_and_stalls_without_it(x64, method, name):
    stalled, known, exact = (points(a, 1500) for a in with_memory(method, CATALOGUE[name]()))
    if (method, name) != (
        "all_reduce",
        "random_k",
    ):  # of one mask for all: it vanishes with the mean
        assert np.abs(stalled - exact).max() > 1e-5
        assert np.abs(known - exact).max() < np.abs(stalled - exact).max() / 100
    assert np.abs(known - exact).max() < 1e-4


@pytest.mark.slow
@pytest.mark.parametrize("name", MEMORIES)
def test_with_error_feedback_diloco_converges_and_without_it_stalls(x64, name):
    naive = C.contractive(MEMORIES[name])

    def made(compressor):
        return jd.diloco(optax.sgd(0.02), optax.sgd(0.3), period=2, compressor=compressor)

    exact = end(made(None), 1500)
    stalled = end(made(naive), 1500)
    owed = end(made(C.error_feedback(MEMORIES[name])), 1500)
    known = end(made(C.ef21(MEMORIES[name])), 1500)
    assert stalled > 0.02
    assert owed < stalled / 3
    assert abs(known - exact) < 1e-4


OWED = {
    "dgc": (
        lambda: jd.dgc(0.01, ratio=0.4, momentum=0.5, velocity="kept"),
        lambda: jd.all_reduce(optax.sgd(0.01, momentum=0.5), compressor=C.top_k(0.4)),
    ),
    "demo": (
        lambda: jd.demo(optax.sgd(0.01), chunk=5, keep=2),
        lambda: jd.all_reduce(optax.sgd(0.01), compressor=C.dct_top_k(2, chunk=5)),
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("method", sample(OWED, ["demo"]))
def test_momentum_residuals_converge_where_dropping_them_stalls(x64, method):
    owed, dropped = (end(make(), 2000) for make in OWED[method])
    assert dropped > 0.3
    assert owed < dropped / 30


@pytest.mark.slow
def test_the_papers_mask_of_dgc_stops_short_of_the_minimizer_at_any_rate(x64):
    ends = [end(jd.dgc(rate, ratio=0.4, momentum=0.5), int(20 / rate)) for rate in (0.02, 0.005)]
    assert 0.05 < ends[1] < 0.2
    assert ends[1] > ends[0] / 2


@pytest.mark.slow
def test_one_bit_adam_converges_where_signs_without_residuals_stall(x64, monkeypatch):
    options = dict(learning_rate=0.005, warmup_steps=50, b1=0.9, b2=0.999)
    monkeypatch.setattr(references.compressed, "error_feedback", references.compressed.plain)
    dropped = references.compressed.one_bit_adam(QUIET, 3000, np.ones(5), eps=1e-8, **options)
    stalled = np.abs(dropped.readout[-1] - QUIET.minimiser).max()
    assert stalled > 0.05
    assert end(jd.one_bit_adam(**options), 3000) < stalled / 10


@pytest.mark.slow
@pytest.mark.parametrize("name", MEMORIES)
def test_choco_converges_where_compressed_gossip_stalls(x64, name):
    """Choco ends where it would without compression, every worker of it; gossip far from there."""
    ring, optimizer = jd.topology.ring(W), optax.sgd(0.02)
    exact = points(jd.gossip(optimizer, ring), 500)
    stalled = points(jd.gossip(optimizer, ring, compressor=MEMORIES[name]), 500)
    full = points(jd.choco(optimizer, ring, C.cast(jnp.float64), consensus_step=0.4), 500)
    known = points(jd.choco(optimizer, ring, MEMORIES[name], consensus_step=0.4), 500)
    assert np.abs(exact - QUIET.minimiser).max() < 0.03
    assert np.abs(stalled - exact).max() > 0.3
    np.testing.assert_allclose(known, full, atol=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("name", sample(MEMORIES, ["sign"]))
def test_push_sum_converges_where_it_would_without_compression(x64, name):
    """And where the payloads alone, with no copies, stay far from it."""
    way, optimizer = one_way(W, move=0.5), optax.sgd(0.02)
    exact = points(jd.push_sum(optimizer, way), 1000)
    known = points(jd.push_sum(optimizer, way, compressor=MEMORIES[name]), 1000)
    np.testing.assert_allclose(known, exact, atol=1e-8)
    A, compress = way.matrix(0), {"top_k": references.compressed.top(2)}
    n, w = np.ones((W, 5)), np.ones(W)
    for _ in range(1000):
        v = n - 0.02 * QUIET.gradient(0, n / w[:, None])
        sent_now = references.compressed.each_of(
            compress.get(name, references.compressed.scaled_sign), v
        )
        n, w = v - sent_now + A @ sent_now, A @ w
    assert np.abs(n / w[:, None] - exact).max() > 0.3
