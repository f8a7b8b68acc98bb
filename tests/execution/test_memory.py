"""What the compiled steps of a trainer hold in memory, as XLA plans it."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample

import jaxdist as jd

W, SIZE = 2, 512
OPTIMIZER = optax.sgd(0.1, momentum=0.9)
METHODS = {
    "all_reduce": lambda: jd.all_reduce(OPTIMIZER),
    "gossip": lambda: jd.gossip(OPTIMIZER, jd.topology.ring(W)),
    "local_sgd": lambda: jd.local_sgd(OPTIMIZER, period=4),
}


def loss(params, batch, key):
    return jnp.mean((jnp.tanh(batch @ params["a"]) @ params["b"]) ** 2), {}


@pytest.mark.medium
@pytest.mark.parametrize(
    ("name", "devices"),
    sample([(name, d) for name in METHODS for d in (1, W)], [("gossip", 1)]),
)
def test_many_steps_hold_their_arguments_their_results_and_one_more_state(name, devices):
    mesh = jax.make_mesh((devices,), ("worker",), devices=jax.devices()[:devices])
    trainer = jd.execute(METHODS[name](), loss, workers=W, mesh=mesh)
    state = trainer.init({"a": jnp.ones((SIZE, SIZE)), "b": jnp.ones((SIZE, SIZE))})
    devices_of_state = 1 if name == "all_reduce" else devices  # which share the local room
    state_bytes = sum(x.nbytes for x in jax.tree.leaves(state)) / devices_of_state
    for steps in (2, 64):
        batches = trainer.put_batch(np.ones((steps, W, 1, SIZE), np.float32), leading=1)
        memory = trainer.programs.steps.lower(state, batches).compile().memory_analysis()
        assert memory.alias_size_in_bytes >= state_bytes, "the new state takes the place of the old"
        assert memory.temp_size_in_bytes < 1.01 * state_bytes
