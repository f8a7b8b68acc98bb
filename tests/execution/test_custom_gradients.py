"""Losses with gradients of their own have the same gradient on any layout of the workers."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from support.call_forms import in_every_form_with_workers

import jaxdist as jd
from jaxdist.execution.sharding.state_sharding import default_mesh

pytestmark = pytest.mark.medium

# What a backward pass does with the slope that it is given.
BACKWARD = {
    "clipped": lambda x, slope: jnp.clip(slope, -1, 1),
    "normalized": lambda x, slope: slope / jnp.maximum(jnp.linalg.norm(slope), 1e-3),
    "quantized": lambda x, slope: jnp.round(slope * 4) / 4,
    "positive": lambda x, slope: jnp.where(slope > 0, slope, 0),
    "constant": lambda x, slope: jnp.ones_like(slope),
    "shifted": lambda x, slope: slope + 1,
    "squared": lambda x, slope: slope * slope,
    "straight through": lambda x, slope: slope,
    "reversed": lambda x, slope: -0.3 * slope,
    "masked": lambda x, slope: jnp.where(x > 0, slope, 0),
    "mixed": lambda x, slope: jnp.outer(x, x) @ slope,
    "dropped": lambda x, slope: jnp.zeros_like(slope),
}
SLOPES = np.float32([[10, -9], [0.5, 0.25], [0.5, 2], [0.5, 0.3]])


def with_backward(name):
    """The identity, with this backward pass."""
    identity = jax.custom_vjp(lambda x: x)
    identity.defvjp(lambda x: (x, x), lambda x, slope: (BACKWARD[name](x, slope),))
    return identity


def gradient(form, name, devices, *, accumulate=1, method=jd.all_reduce):
    """The mean gradient of four workers with these slopes, at (1, 2)."""
    identity = with_backward(name)

    def loss(params, slopes, key):
        return jnp.sum(identity(params) * slopes.mean(0)), {}

    mesh = default_mesh(4, jax.devices()[:devices])
    trainer = form.execute(
        method(optax.sgd(1.0)), loss, workers=4, mesh=mesh, accumulate=accumulate
    )
    start = jnp.float32([1, 2])
    state, _ = trainer.step(trainer.init(start), np.repeat(SLOPES[:, None], 2, 1))
    return start - trainer.readout(state)


@pytest.mark.parametrize("name", BACKWARD)
@in_every_form_with_workers
def test_workers_of_a_device_have_a_gradient_each(form, name):
    expected = np.mean([BACKWARD[name](jnp.float32([1, 2]), s) for s in SLOPES], 0)
    np.testing.assert_allclose(gradient(form, name, 1), expected, rtol=1e-6)


@pytest.mark.parametrize("devices", [2, 4])
@pytest.mark.parametrize("accumulate", [1, 2])
@in_every_form_with_workers
def test_a_clipped_gradient_does_not_depend_on_the_layout(form, devices, accumulate):
    slopes = gradient(form, "clipped", devices, accumulate=accumulate)
    np.testing.assert_allclose(slopes, [0.625, 0.1375], rtol=1e-6)


@in_every_form_with_workers
def test_a_line_search_sees_the_clipped_gradient_of_every_microbatch(form):
    """The slope of a mean over microbatches would be clipped later."""
    identity = with_backward("clipped")

    def loss(params, slopes, key):
        return jnp.sum(identity(params) * slopes.mean(0)), {}

    optimizer = optax.GradientTransformationExtraArgs(
        lambda params: (),
        lambda grads, state, params, *, value_fn, **_: (-jax.grad(value_fn)(params), state),
    )
    trainer = form.execute(jd.all_reduce(optimizer), loss, workers=2, accumulate=2)
    batch = np.float32([[[10], [0.5]], [[0.5], [0.5]]])
    state, _ = trainer.step(trainer.init(jnp.ones(1)), batch)
    np.testing.assert_allclose(1 - trainer.readout(state), [(1 + 0.5 * 3) / 4], rtol=1e-6)


@pytest.mark.usefixtures("standard_promotion")
@in_every_form_with_workers
def test_a_line_search_that_stores_its_gradient_takes_the_same_step_with_microbatches(form):
    def loss(params, targets, key):
        return jnp.mean((params[None] - targets) ** 2), {}

    def train(accumulate):
        search = optax.scale_by_backtracking_linesearch(5, store_grad=True)
        algorithm = jd.gossip(optax.chain(optax.sgd(1.0), search), jd.topology.complete(2))
        trainer = form.execute(algorithm, loss, workers=2, accumulate=accumulate)
        state, _ = trainer.step(trainer.init(jnp.ones(2)), SLOPES.reshape(2, 2, 2))
        return jax.tree.leaves(state)

    for actual, expected in zip(train(2), train(1), strict=True):
        np.testing.assert_allclose(actual, expected, atol=1e-5)


@pytest.mark.parametrize("dtype", [jnp.float16, jnp.float8_e5m2])
@pytest.mark.parametrize("devices", [1, 4])
@in_every_form_with_workers
def test_small_gradients_in_half_precision_do_not_depend_on_the_layout(form, dtype, devices):
    """The slope of a mean over the workers of a device would be too small for these numbers."""
    least = float(jnp.finfo(dtype).smallest_subnormal)

    def loss(params, batch, key):
        return (params.astype(dtype) * batch.astype(dtype)).astype(jnp.float32).sum(), {}

    mesh = default_mesh(4, jax.devices()[:devices])
    trainer = form.execute(jd.all_reduce(optax.sgd(1.0)), loss, workers=4, mesh=mesh)
    state, _ = trainer.step(trainer.init(jnp.zeros(3)), np.full((4, 3), least, np.float32))
    np.testing.assert_allclose(trainer.readout(state), -least)
