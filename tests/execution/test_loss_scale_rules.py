"""The loss scale has a floor, and grows only after enough finite steps in a row of its own worker."""

import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd
from jaxdist.algorithms.features.loss_scale import get_loss_scale
from jaxdist.execution import loss_scaling


def make_trainer(*, factor=1.0, loss_scale=2**15):
    return jd.execute(
        jd.local_sgd(optax.sgd(0.5), period=2),
        lambda w, x: factor * (w * x).astype(jnp.float32).mean(),
        workers=2,
        compute_dtype=jd.MixedPrecision(jnp.float16, loss_scale=loss_scale),
    )


def list_scales(trainer, gradients):
    batches = np.tile(np.float32(gradients)[:, None, None], (1, 2, 2))
    _, metrics = trainer.steps(trainer.init(0.0), batches)
    return metrics["loss_scale"].tolist()


def test_the_scale_never_falls_below_one():
    assert list_scales(make_trainer(factor=1e6, loss_scale=2), [1, 1, 1]) == [2, 1, 1]


def test_an_overflow_restarts_the_wait_for_growth(monkeypatch):
    monkeypatch.setattr(loss_scaling, "GROWTH_STEPS", 3)
    scales = list_scales(make_trainer(), [0.5, 0.5, 64, 0.5, 0.5, 0.5, 0.5])
    assert np.log2(scales).tolist() == [15, 15, 15, 14, 14, 14, 15]


def test_the_step_of_an_idle_worker_does_not_count_towards_growth():
    never = jnp.bool_(False)
    overflow = loss_scaling.Overflow(never, never, False, jnp.float32(2**15), never)
    active = np.array([True, False])
    state = loss_scaling.adjust_scale(make_trainer().init(0.0), overflow, active)
    assert get_loss_scale(state).finite_steps.tolist() == [1, 0]
