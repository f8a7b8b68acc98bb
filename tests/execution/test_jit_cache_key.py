"""A function is traced once: a loss, and a metric however often its lambda is written, but no other one."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from support.call_forms import in_every_form, in_every_form_with_workers
from support.compilations import compilations

import jaxdist as jd
from jaxdist.execution.jit_cache_key import as_static_function

SCALE = 2.0


def total(params, batch):
    return SCALE * jnp.sum(params * batch)


def loss(params, batch, key):
    return jnp.sum(params), {}


@pytest.mark.parametrize("devices", [1, 2, 4])
def test_a_loss_is_traced_once_for_the_checks_and_its_gradient(devices):
    """And once for a larger batch, but not more: tracing a large model can take a minute."""
    traced = []

    def probe(params, batch, key):
        traced.append(params)
        return jnp.mean(params * batch), {}

    mesh = jax.make_mesh((devices,), ("worker",), devices=jax.devices()[:devices])
    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), probe, workers=4, mesh=mesh)
    trainer.step(trainer.init(jnp.ones(3)), np.ones((4, 3), np.float32))
    assert len(traced) == 2


@in_every_form
def test_a_lambda_in_a_loop_is_traced_once(form):
    trainer = form.execute(jd.all_reduce(optax.sgd(0.1)), loss, workers=2)
    state, batch = trainer.init(jnp.ones(3)), np.ones(3, np.float32)
    for known in (False, True, True):
        with compilations() as compiled:
            assert trainer.evaluate(state, lambda p, b: total(p, b) + 1, batch).readout == 7
        assert (not compiled) == known


def test_a_function_that_reads_another_value_has_another_key(monkeypatch):
    def scaled(by):
        return as_static_function(lambda p, b: by * total(p, b), 1.0, 1.0)

    assert scaled(2.0) == scaled(2.0) != scaled(3.0)
    assert scaled(0.0) != scaled(-0.0)
    before = scaled(2.0)
    monkeypatch.setitem(globals(), "SCALE", 3.0)  # read by `total`, which the lambda calls
    assert before != scaled(2.0)


def test_arrays_of_numpy_are_compared_by_their_content():
    def weighted(*weights):
        array = np.float32(weights)
        return as_static_function(lambda p, b: jnp.sum(p * array), jnp.ones(2), 1.0)

    assert weighted(1, 2) == weighted(1, 2) != weighted(1, 3)


class Scaled:
    """A model with a metric that reads one of its attributes."""

    def __init__(self, scale):
        self.scale = scale

    def metric(self, params, batch):
        return self.scale * jnp.sum(params)


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["a method", "a closure", "a partial function", "an array"])
@in_every_form_with_workers
def test_a_metric_sees_what_has_changed_outside(form, kind):
    trainer = form.execute(jd.all_reduce(optax.sgd(0.1)), loss, workers=2)
    state, model, scales = trainer.init(jnp.ones(3)), Scaled(1.0), np.ones(1, np.float32)
    metric = {
        "a method": model.metric,
        "a closure": lambda p, b: model.metric(p, b),
        "a partial function": functools.partial(Scaled.metric, model),
        "an array": lambda p, b: scales[0] * jnp.sum(p),
    }[kind]
    for scale, known in ((1.0, False), (2.0, False), (1.0, True)):
        model.scale = scales[0] = scale
        with compilations() as compiled:
            result = trainer.evaluate(state, metric, np.zeros(1))
        assert (not compiled) == known
        assert result.readout == 3 * scale
        np.testing.assert_array_equal(result.workers, [3 * scale] * 2)


@pytest.mark.medium
@in_every_form_with_workers
def test_a_jitted_metric_is_not_traced_again_for_the_same_shapes(form):
    traced = []

    @jax.jit
    def metric(params, batch):
        traced.append(batch.shape)
        return total(params, batch)

    trainer = form.execute(jd.all_reduce(optax.sgd(0.1)), loss, workers=2)
    state = trainer.init(jnp.ones(3))
    for size, known in ((3, False), (3, True), (1, False), (3, True)):
        traced.clear()
        result = trainer.evaluate(state, metric, np.ones(size, np.float32))
        assert result.readout == 6
        assert result.workers.tolist() == [6, 6]
        assert (not traced) == known


def test_an_array_of_jax_is_compared_without_reading_it():
    """A test set on an accelerator is not copied to the host at each evaluation."""
    examples, others = jnp.ones(3), jnp.ones(3)

    def reading(x):
        return as_static_function(lambda p, b: jnp.sum(p * x), examples, 1.0)

    with jax.transfer_guard_device_to_host("disallow"):
        assert reading(examples) == reading(examples) != reading(others)
