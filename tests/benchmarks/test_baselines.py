"""The hand-written steps with which jaxdist is timed equal its own."""

from functools import partial

import jax
import numpy as np
import pytest

import jaxdist as jd
from jaxdist.models import GPT
from jaxdist.testing.speed import baselines, workloads

TINY = dict(layers=1, heads=1, width=8, context=4, vocabulary=8)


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
