"""A loss may call `jax.shard_map` over the axes over which its worker is spread: a mixture of experts."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import one_in
from jax.sharding import PartitionSpec as P

import jaxdist as jd
from jaxdist.execution.sharding.state_sharding import default_mesh

W, EXPERTS, FEATURES = 4, 4, 3
METHODS = {
    "all_reduce": jd.all_reduce(optax.adam(0.05)),
    "gossip": jd.gossip(optax.sgd(0.1), jd.topology.ring(W)),
    "diloco": jd.diloco(optax.sgd(0.1), optax.sgd(0.7), period=2),
}


def mixture(experts, weights, x):
    """Each example by all experts, weighted."""
    return jnp.einsum("nf,efg,ne->ng", x, experts, weights)


def share_of_mixture(experts, weights, x):
    first = jax.lax.axis_index("expert") * len(experts)
    mine = jax.lax.dynamic_slice_in_dim(weights, first, len(experts), 1)
    return jax.lax.psum(mixture(experts, mine, x), "expert")


def loss_with(mixture):
    def loss(params, x, key):
        weights = jax.nn.softmax(x @ params["gate"])
        return jnp.mean((mixture(params["experts"], weights, x) - 1) ** 2), {}

    return loss


@pytest.mark.medium
@pytest.mark.parametrize("devices", one_in(3, [8, 4, 2]))
@pytest.mark.parametrize("name", METHODS)
def test_experts_on_several_devices_learn_what_they_learn_on_one(name, devices, standard_promotion):
    draw = np.random.default_rng(0).normal
    start = {
        "experts": draw(size=(EXPERTS, FEATURES, FEATURES)).astype(np.float32),
        "gate": draw(size=(FEATURES, EXPERTS)).astype(np.float32),
    }
    batches = draw(size=(4, W, 6, FEATURES)).astype(np.float32)
    sharded = jax.shard_map(
        share_of_mixture, in_specs=(P("expert"), P(), P()), out_specs=P(), axis_names={"expert"}
    )
    mesh = default_mesh(W, jax.devices()[:devices], model_axes=[("expert", 2)])
    where = {"experts": P("expert"), "gate": P()}
    both = []
    for loss, options in (
        (loss_with(mixture), {}),
        (loss_with(sharded), {"mesh": mesh, "sharding": where}),
    ):
        trainer = jd.execute(METHODS[name], loss, workers=W, **options)
        state = trainer.init(start)
        for batch in batches:
            state, _ = trainer.step(state, batch)
        both.append(trainer.readout(state))
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-5), *both)
