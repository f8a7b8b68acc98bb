"""On one CPU device, the cross entropy of a large vocabulary is computed in tiles that fit into the cache."""

import jax
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.models.cross_entropy import CPU_TILE_WORDS


def whole_logits(states, embedding, labels):
    return optax.softmax_cross_entropy_with_integer_labels(states @ embedding.T, labels)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("vocabulary", "tile_size", "products", "workers"),
    [(17 * 512, None, 3, 1), (17 * 512 - 5, None, 3, 16), (17 * 512 - 5, 6 * 4096, 4, 1)],
)
def test_small_tiles_give_the_same_step_and_recompute_only_logits_that_do_not_fit(
    vocabulary, tile_size, products, workers
):
    draw = np.random.default_rng(0)
    params = [np.float32(draw.normal(size=x)) for x in ((2, 3, 8), (vocabulary, 8))]
    labels = draw.integers(0, vocabulary, (workers, 2, 3), np.int32)
    labels[0, 0, :2] = 0, vocabulary - 1

    def step(losses):
        def loss(params, labels, key):
            return losses(*params, labels).mean(), {}

        trainer = jd.execute(jd.all_reduce(optax.sgd(1.0)), loss, workers=workers)
        state, metrics = trainer.step(trainer.init(params), labels)
        return (metrics["loss"], trainer.readout(state)), trainer.lower(params, labels).as_text()

    tiled, text = step(lambda *x: jd.models.tiled_cross_entropy(*x, tile_size=tile_size))
    for x, y in zip(*map(jax.tree.leaves, (tiled, step(whole_logits)[0])), strict=True):
        np.testing.assert_allclose(x, y, atol=1e-5)
    assert f"x3x{CPU_TILE_WORDS}xf32" in text
    assert text.count("stablehlo.dot_general") == products
