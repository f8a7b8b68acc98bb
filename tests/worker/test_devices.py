"""Workers that share one device communicate without a collective."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample

import jaxdist as jd
from jaxdist.execution.sharding.state_sharding import default_mesh
from jaxdist.execution.worker_map import over_workers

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


@pytest.mark.parametrize("devices", [2, 4, 8])
@pytest.mark.parametrize("size", [3, 300_000])
def test_devices_that_sum_in_pairs_get_the_same_bits(devices, size):
    values = np.random.default_rng(0).normal(size=(8, size)).astype(np.float32)

    def both(x):
        total = jd.worker.sum(x)
        return total, jd.worker.vary(total)

    mesh = default_mesh(8, jax.devices()[:devices])
    summed = over_workers(both, (0,), (None, 0), workers=8, mesh=mesh, link="host")
    total, each = jax.jit(summed)(values)
    np.testing.assert_allclose(total, values.astype(np.float64).sum(0), rtol=1e-5, atol=1e-5)
    for bits in each:
        np.testing.assert_array_equal(bits, total)
    names = [message.kind for message in jd.audit.collectives(jax.jit(summed).lower(values))]
    in_ring = devices > 2 and size > 3
    assert {*names} == {"all_reduce" if in_ring else "collective_permute"}


@pytest.mark.parametrize("devices", [2, 4])
def test_a_simulated_network_does_not_change_an_exchange(devices):
    values = np.random.default_rng(0).normal(size=(8, 40_000)).astype(np.float32)
    values[:, :4] = np.nan, -0.0, np.inf, 0.0
    mesh, source = default_mesh(8, jax.devices()[:devices]), np.roll(np.arange(8), 1)

    def exchange(x):
        return jd.worker.permute(x, source)

    for link in ("", "network"):
        moved = jax.jit(over_workers(exchange, (0,), 0, workers=8, mesh=mesh, link=link))
        np.testing.assert_array_equal(
            np.asarray(moved(values)).view(np.uint32), values[source].view(np.uint32)
        )
