"""Workers that share one device communicate without a collective."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample

import jaxdist as jd
from jaxdist.execution.sharding.state_sharding import default_mesh

SGD = optax.sgd(0.1)
METHODS = {
    "all_reduce": lambda: jd.all_reduce(SGD),
    "sharded_all_reduce": lambda: jd.sharded_all_reduce(SGD),
    "gossip": lambda: jd.gossip(SGD, jd.topology.ring(4)),
    "choco": lambda: jd.choco(SGD, jd.topology.ring(4), jd.compress.top_k(0.5), consensus_step=0.5),
    "int8": lambda: jd.all_reduce(SGD, compressor=jd.compress.int8()),
}


def loss(params, target, key):
    return jnp.sum((params - target) ** 2), {}


def collectives(method, devices):
    mesh = default_mesh(4, jax.devices()[:devices])
    trainer = jd.execute(METHODS[method](), loss, workers=4, mesh=mesh)
    state, batch = trainer.init(jnp.zeros(8)), np.ones((4, 8), np.float32)
    lowered = trainer.compiled.lower(state, trainer.put_batch(batch))
    return jd.audit.collectives(lowered)


@pytest.mark.parametrize("method", sample(METHODS, ["all_reduce", "gossip"]))
def test_a_single_device_compiles_no_collective(method):
    assert collectives(method, 2)
    assert not collectives(method, 1)
