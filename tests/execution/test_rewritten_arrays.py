"""Whoever writes into a NumPy array after a call changes nothing that the call returned."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.data import aligned_arrays

W = 2
NUMBERS = 1 << 23  # so many that JAX still copies them when a call returns
PARAMS = {"m": np.zeros((256, 256), np.float32)}


def busy(params):
    """Zero, after some time."""
    return jax.lax.fori_loop(0, 30, lambda i, x: x @ params["m"], params["m"]).sum() * 0


def mean(params, batch):
    return jnp.mean(batch + busy(params))


def loss(params, batch, key):
    return mean(params, batch), {}


def trainer_on(devices):
    mesh = jax.make_mesh((devices,), ("worker",), devices=jax.devices()[:devices])
    return jd.execute(jd.all_reduce(optax.sgd(0.0)), loss, workers=W, mesh=mesh)


def step(trainer, x):
    return trainer.step(trainer.init(PARAMS), x)[1]["loss"]


def steps(trainer, x):
    return trainer.steps(trainer.init(PARAMS), x[None])[1]["loss"]


def put_batch(trainer, x):
    return trainer.put_batch(x)


def evaluate(trainer, x):
    return trainer.evaluate(trainer.init(PARAMS), mean, x).readout


def init(trainer, x):
    jax.jit(busy)(PARAMS)  # the device is not free yet
    return trainer.init({"x": x, **PARAMS}).shared.params["x"]


@pytest.mark.medium
@pytest.mark.parametrize("offset", [0, 16], ids=["aligned", "not aligned"])
@pytest.mark.parametrize(
    ("call", "devices"),
    [(step, 1), (step, 2), (steps, 1), (put_batch, 1), (evaluate, 1), (init, 1)],
)
def test_a_call_uses_the_values_that_its_arrays_had_when_it_began(call, offset, devices):
    memory = aligned_arrays.empty((4 * W * NUMBERS + 64,), np.dtype(np.uint8))
    x = memory[offset : offset - 64].view(np.float32).reshape(W, NUMBERS)
    trainer = trainer_on(devices)
    for _ in range(2):  # the first call compiles
        x[:] = 3
        result = call(trainer, x)
        x[:, -1] = 1e9
        assert np.mean(result) == 3
