"""The section about GPUs: on a CPU it runs if asked to, and its hand-written steps equal those of jaxdist."""

import doctest
from functools import partial

import jax
import numpy as np
import pytest

import jaxdist as jd
from benchmarks.speed import gpu
from jaxdist.errors import Refused
from jaxdist.models import GPT
from jaxdist.testing.speed import baselines, workloads

TINY = dict(layers=1, heads=1, width=8, context=4, vocabulary=8)


def measured(methods):
    text = gpu.measure(**TINY, methods=methods, mlp_batches=(), batch=1, rounds=1, platform="cpu")
    return [line.split(" | ") for line in text.splitlines()[-len(methods) :]]


@pytest.mark.slow
def test_a_tiny_transformer_is_measured(standard_promotion):
    name = next(iter(baselines.BASELINES))
    (cells,) = measured((name,))
    assert cells[0] == f"| `{name}`"
    assert all(float(cell.replace(",", "")) > 0 for cell in cells[1:3])
    assert cells[3:5] == ["unknown", "unknown"], "the peak rate of a CPU is not known"


def test_without_a_gpu_it_is_rejected_with_a_suggested_fix():
    with pytest.raises(Refused, match="only cpu devices.*--platform cpu"):
        gpu.measure()
    with pytest.raises(Refused, match="gosip"):
        gpu.measure(methods=("gosip",), platform="cpu")


@pytest.mark.medium
def test_the_doctests_pass():
    assert doctest.testmod(gpu).failed == 0


@pytest.mark.slow
@pytest.mark.parametrize("name", baselines.BASELINES)
@pytest.mark.parametrize("workers", [2, 4])
def test_baseline_steps_equal_those_of_jaxdist(name, workers, standard_promotion):
    model = GPT(**TINY)
    loss = partial(workloads.next_token_loss, model)
    pair = baselines.BASELINES[name](loss, workers)
    tokens = np.random.default_rng(0).integers(0, 8, (9, workers, 3, 5)).astype(np.int32)
    params = jax.jit(model.init)(jax.random.key(0), tokens[0, 0, :, 1:])["params"]
    trainer = jd.execute(pair.algorithm, lambda p, x, key: (loss(p, x), {}), workers=workers)
    state, by_hand, step = trainer.init(params), pair.init(params), jax.jit(pair.step)
    for batch in tokens:
        state, _ = trainer.step(state, batch)
        by_hand, _ = step(by_hand, batch)
    reached = trainer.gradient_at(state)
    jax.tree.map(
        lambda x, y: np.testing.assert_allclose(x, np.broadcast_to(y, x.shape), atol=2e-5),
        reached,
        (by_hand.local or by_hand.shared).params,
    )
