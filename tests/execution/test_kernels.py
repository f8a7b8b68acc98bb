"""Pallas kernels in a loss, interpreted on CPU, train what plain JAX trains."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import one_in
from jax.experimental import pallas as pl
from jax.sharding import PartitionSpec as P
from support.call_forms import in_every_form_with_workers

import jaxdist as jd
from jaxdist.execution.sharding.state_sharding import default_mesh
from jaxdist.models.attention import attend, splash

pytestmark = pytest.mark.medium

W = 4
METHODS = {
    "all_reduce": jd.all_reduce(optax.sgd(0.1, momentum=0.9)),
    "sharded_all_reduce": jd.sharded_all_reduce(optax.sgd(0.1, momentum=0.9)),
    "gossip": jd.gossip(optax.sgd(0.1), jd.topology.ring(W)),
    "diloco": jd.diloco(optax.sgd(0.1), optax.sgd(0.7), period=2),
    "federated": jd.federated(optax.sgd(0.1), local_steps=2),
}
# Two workers on each device, or on each pair of devices.
LAYOUTS = {
    "remat": {"mesh": default_mesh(W, jax.devices()[:2])},
    "accumulated and spread": {
        "mesh": default_mesh(W, jax.devices()[:4], model_axes=[("fsdp", 2)]),
        "sharding": lambda path, shape: P(None, "fsdp") if len(shape) == 2 else P(),
        "accumulate": 2,
    },
}


def plain(x):
    return jnp.maximum(x, 0) ** 2


def by_kernel(body, *args):
    def kernel(*refs):
        refs[-1][...] = body(*(ref[...] for ref in refs[:-1]))

    shape = jax.ShapeDtypeStruct(args[0].shape, args[0].dtype)
    return pl.pallas_call(kernel, shape, interpret=True)(*args)


fused = jax.custom_vjp(partial(by_kernel, plain))
fused.defvjp(
    lambda x: (fused(x), x),
    lambda x, slope: (by_kernel(lambda x, slope: 2 * jnp.maximum(x, 0) * slope, x, slope),),
)


def trained(form, loss, start, batches, method, **options):
    """The losses and the parameters after a step on each batch."""
    trainer = form.execute(METHODS[method], loss, workers=W, **options)
    state, losses = trainer.init(start), []
    for batch in batches:
        state, metrics = trainer.step(state, batch)
        losses.append(metrics["loss"])
    return losses, trainer.readout(state)


def assert_equal(reached, expected):
    jax.tree.map(partial(np.testing.assert_allclose, rtol=1e-5, atol=1e-6), reached, expected)


@pytest.mark.parametrize("layout", one_in(3, LAYOUTS))
@pytest.mark.parametrize("method", METHODS)
@in_every_form_with_workers
def test_a_kernel_with_a_gradient_of_its_own_trains_as_plain_jax(form, method, layout):
    draw = np.random.default_rng(0).normal
    start = [np.float32(draw(size=(4, 4))) / 2 for _ in range(2)]
    batches = np.float32(draw(size=(3, W, 6, 4)))

    def loss_with(activation):
        def loss(params, x, key):
            return jnp.mean((activation(x @ params[0]) @ params[1] - 1) ** 2), {}

        return jax.checkpoint(loss) if layout == "remat" else loss

    reached, expected = (
        trained(form, loss_with(f), start, batches, method, **LAYOUTS[layout])
        for f in (fused, plain)
    )
    assert_equal(reached, expected)


@pytest.mark.parametrize("method", ["all_reduce", "gossip"])
@in_every_form_with_workers
def test_a_flash_kernel_of_jax_trains_as_plain_attention(form, method):
    draw = np.random.default_rng(0).normal
    start, batches = np.float32(draw(size=(3, 1, 8, 8))), np.float32(draw(size=(2, W, 2, 128, 8)))

    def loss_with(attention):
        def loss(params, x, key):
            given = (jnp.einsum("btd,hdk->bthk", x, of) for of in params)
            return jnp.mean((attention(*given, causal=True) - 1) ** 2), {}

        return loss

    reached, expected = (
        trained(form, loss_with(f), start, batches, method, **LAYOUTS["remat"])
        for f in (partial(splash, interpret=True), attend)
    )
    assert_equal(reached, expected)
