"""A replay gives one worker's loss the numbers of the real step, and finds where a NaN comes from."""

import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from support.call_forms import in_every_form, in_every_form_with_workers

import jaxdist as jd

SGD = optax.sgd(1.0)
ROWS = np.float32([[1, 2], [3, 4]])


def log_loss(weight, batch, key):
    return jnp.mean(jnp.log(weight * batch)), {}


def start(form, loss_fn, params=1.0, algorithm=None, **options):
    trainer = form.execute(algorithm or jd.all_reduce(SGD), loss_fn, workers=2, **options)
    return trainer, trainer.init(params)


@pytest.mark.medium
@pytest.mark.parametrize("accumulate", [1, 2])
@in_every_form_with_workers
def test_a_replay_has_the_loss_and_the_gradient_of_the_real_step(form, accumulate):
    seen = []

    def noisy_loss(weight, batch, key, step):
        noise = jax.random.normal(key)
        if not isinstance(noise, jax.core.Tracer):
            seen.append(float(jnp.mean(weight * batch) * noise) + int(step))
        return jnp.mean(weight * batch) * noise + step.astype(float), {"noise": noise}

    algorithm = jd.local_sgd(SGD, period=10)
    trainer, state = start(
        form, noisy_loss, 1.0, algorithm, accumulate=accumulate, metrics="workers"
    )
    state, _ = trainer.step(state, ROWS)
    before = trainer.gradient_at(state)

    replayed = trainer.replay(state, ROWS, worker=1)
    state, metrics = trainer.step(state, ROWS)

    assert (replayed.step, replayed.worker, replayed.cause) == (2, 1, "")
    assert replayed.batch.tolist() == [3, 4]
    assert replayed.params == before[1] != before[0]
    assert len(seen) == accumulate
    np.testing.assert_allclose([replayed.loss, np.mean(seen)], metrics["workers"]["loss"][1], 1e-6)
    np.testing.assert_allclose(replayed.aux["noise"], metrics["workers"]["noise"][1], 1e-6)
    np.testing.assert_allclose(replayed.gradient, (before - trainer.gradient_at(state))[1], 1e-5)


@in_every_form_with_workers
def test_print_and_breakpoint_see_numbers_and_no_tracers(form, capsys, monkeypatch):
    stops = []
    monkeypatch.setattr(sys, "breakpointhook", stops.append)

    def loss_fn(weight, batch, key):
        print(batch, f"{batch[0]:.1f}")
        breakpoint(batch)
        return log_loss(weight, batch, key)

    trainer, state = start(form, loss_fn)
    trainer.replay(state, ROWS, worker=1)

    assert capsys.readouterr().out == "[3. 4.] 3.0\n"
    assert [batch.tolist() for batch in stops] == [[3, 4]]


def masked_then_overflowing(weight, batch, key):
    masked = jnp.where(batch > 3.5, jnp.sqrt(batch - 3.5), 0.0)
    large = jnp.exp(weight * batch * 25)
    return jnp.mean(masked + large / large), {}


def norm_at_zero(weight, batch, key):
    return jnp.linalg.norm(batch * (weight - 1)), {}


def in_a_scan(weight, batch, key):
    def step(total, x):
        return total + jnp.log(weight * (3.5 - x)), None

    return jax.lax.scan(jax.checkpoint(step), jnp.zeros(()), batch)[0], {}


CAUSES = {
    "data": (log_loss, [3, np.nan], r"the worker's batch holds nan at \[1\]$"),
    "log": (log_loss, [3, -4], r"log\(-4\) gives nan at .*test_replay.py:\d+ `return jnp.mean\("),
    "overflow": (
        masked_then_overflowing,
        [3, 4],
        r"because exp\(100\) gives inf .*`large = .*; then div\(inf, inf\) gives nan",
    ),
    "derivative": (norm_at_zero, [3, 4], r"loss is finite, but gradient is not.*jnp.linalg.norm"),
    "scan": (in_a_scan, [3, 4], r"log\(-0.5\) gives nan at .*`return total"),
}


@pytest.mark.parametrize(("loss_fn", "row", "cause"), CAUSES.values(), ids=CAUSES)
@in_every_form_with_workers
def test_debug_nans_names_the_worker_and_the_cause_and_keeps_the_state(form, loss_fn, row, cause):
    trainer, state = start(form, loss_fn)
    with jax.debug_nans(True), pytest.raises(FloatingPointError, match=cause) as error:
        trainer.step(state, np.float32([[0.5, 0.5], row]))
    worker = 0 if loss_fn is norm_at_zero else 1
    assert str(error.value).startswith(f"step 1: worker {worker}: ")
    assert trainer.readout(state) == 1.0


@pytest.mark.parametrize("kind", [jax.sharding.AxisType.Auto, jax.sharding.AxisType.Explicit])
@in_every_form_with_workers
def test_a_masked_mean_is_replayed_in_a_worker_with_several_devices(form, kind):
    def masked_mean(weight, batch, key):
        mask = (batch > 1).astype(batch.dtype)
        return (weight * batch * mask).sum() / mask.sum(), {}

    mesh = jax.make_mesh((2, 2), ("worker", "model"), (kind, kind))
    trainer, state = start(form, masked_mean, mesh=mesh)
    rows = np.tile(ROWS, 2)  # Each device of a worker needs an example.
    gradients = [trainer.replay(state, rows, worker=worker).gradient for worker in (0, 1)]
    np.testing.assert_allclose(gradients, [2 / 1.5, 7 / 1.5], rtol=1e-6)


@in_every_form_with_workers
def test_debug_nans_finds_the_step_in_a_scan_and_changes_no_sound_result(form):
    trainer, state = start(form, log_loss, 3.0)
    batches = np.stack([ROWS, ROWS])
    expected, expected_metrics = trainer.steps(trainer.init(3.0), batches)

    with jax.debug_nans(True):
        state, metrics = trainer.steps(state, batches)
        np.testing.assert_allclose(trainer.readout(state), trainer.readout(expected), 1e-6)
        np.testing.assert_allclose(metrics["loss"], expected_metrics["loss"], 1e-6)

        batches[1, 1, 0] = -1
        with pytest.raises(FloatingPointError, match="step 4: worker 1: the loss is nan"):
            trainer.steps(state, batches)


@in_every_form
def test_debug_nans_blames_the_optimizer_and_raises_in_an_evaluation(form):
    trainer, state = start(form, log_loss, 1.0, jd.all_reduce(optax.scale(jnp.nan)))
    with jax.debug_nans(True):
        with pytest.raises(FloatingPointError, match="state.* comes from the optimizer"):
            trainer.step(state, ROWS)
        with pytest.raises(FloatingPointError, match="nan"):
            trainer.evaluate(state, lambda weight, x: weight * x.sum(), np.float32([np.nan]))


@pytest.mark.medium
@pytest.mark.usefixtures("standard_promotion")
@pytest.mark.parametrize("fsdp", [1, pytest.param(2, marks=pytest.mark.slow)])
@in_every_form_with_workers
def test_a_module_with_dropout_statistics_and_frozen_layers_is_replayed(form, fsdp):
    rngs = nnx.Rngs(0)
    layers = [nnx.Linear(4, 4, rngs=rngs), nnx.BatchNorm(4, rngs=rngs), nnx.Dropout(0.5, rngs=rngs)]
    batch = np.random.default_rng(0).normal(size=(2, 4, 4)).astype(np.float32)

    def loss_fn(model, x, key):
        return jnp.mean(model(x) ** 2), {}

    with jax.numpy_rank_promotion("allow"):
        trainer, state = start(
            form,
            loss_fn,
            nnx.Sequential(*layers),
            mesh=jd.make_mesh((2, fsdp), ("worker", "fsdp"), devices=jax.devices()[: 2 * fsdp]),
            frozen="layers/0",
            metrics="workers",
        )
        replayed = trainer.replay(state, batch, worker=1)
        _, metrics = trainer.step(state, batch)

    assert isinstance(replayed.params, nnx.Sequential)
    np.testing.assert_allclose(replayed.loss, metrics["workers"]["loss"][1], 1e-5)


@in_every_form_with_workers
def test_a_replay_finds_the_diverged_worker_and_explains_a_conversion_to_float(form):
    trainer, state = start(form, log_loss)
    assert trainer.replay(state, np.float32([[1, 2], [3, np.nan]])).worker == 1

    trainer, state = start(form, lambda weight, batch, key: (weight * float(batch[0]), {}))
    with pytest.raises(TypeError, match="A replay also traces the loss"):
        trainer.replay(state, ROWS)


@in_every_form_with_workers
def test_a_worker_that_does_not_exist_is_rejected(form):
    trainer, state = start(form, log_loss)
    with pytest.raises(jd.Refused, match="worker=2: expected a number from 0 to 1"):
        trainer.replay(state, ROWS, worker=2)
