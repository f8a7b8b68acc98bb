"""How the program of a step grows with the leaves of the parameters and the rounds of the graph."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample

import jaxdist as jd

W = 8
OPTIMIZER = optax.sgd(0.1)


def loss(params, batch, key):
    for w in params:
        batch = jnp.tanh(batch @ w)
    return jnp.mean(batch**2), {}


def text_of(algorithm, leaves, devices):
    mesh = jax.make_mesh((devices,), ("worker",), devices=jax.devices()[:devices])
    trainer = jd.execute(algorithm, loss, workers=W, mesh=mesh)
    return trainer.lower([jnp.eye(4)] * leaves, np.ones((W, 1, 4), np.float32)).as_text()


@pytest.mark.medium
@pytest.mark.parametrize("devices", sample([1, W], [W]))
def test_a_program_does_not_grow_with_leaves_times_rounds(devices):
    def growth(leaves):
        few, many = (
            jd.gossip(OPTIMIZER, jd.topology.random_matching(W, rounds, seed=0))
            for rounds in (4, 16)
        )
        return len(text_of(many, leaves, devices)) - len(text_of(few, leaves, devices))

    assert growth(12) < 1.5 * growth(2)


@pytest.mark.medium
@pytest.mark.parametrize("name", sample(["all_reduce", "gossip"], ["gossip"]))
def test_where_nothing_is_sent_no_leaf_is_cut_out_of_a_buffer(name):
    """XLA on CPU compiles each of these cuts by itself: it took five times as long as the rest."""
    algorithm = {
        "all_reduce": jd.all_reduce(OPTIMIZER),
        "gossip": jd.gossip(OPTIMIZER, jd.topology.ring(W)),
    }
    packed = f"tensor<{16 * 16}xf32>", f"tensor<{W}x{16 * 16}xf32>"
    assert not any(buffer in text_of(algorithm[name], 16, 1) for buffer in packed)
    assert any(buffer in text_of(algorithm[name], 16, W) for buffer in packed)
