"""Optimizers whose model is evaluated at other parameters than their gradients."""

import cases
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from trajectories import batch, mesh_of, problem

import jaxdist as jd

X_OF = optax.contrib.schedule_free_eval_params
WORKERS = 4
METHODS = {
    "all_reduce": jd.all_reduce,
    "local_sgd": lambda optimizer: jd.local_sgd(optimizer, period=3),
    "gossip": lambda optimizer: jd.gossip(optimizer, jd.topology.ring(WORKERS)),
}


def stepped(algorithm, steps=5, **how):
    data = problem(WORKERS)
    trainer = jd.execute(algorithm, cases.loss, workers=WORKERS, **how)
    state = trainer.init(cases.start())
    for t in range(steps):
        state, _ = trainer.step(state, batch(data, t, np.float32))
    return trainer, state


@pytest.mark.slow
@pytest.mark.parametrize("devices", cases.one_in(2, [4, 1]))
@pytest.mark.parametrize("name", METHODS)
def test_readout_and_evaluations_of_a_schedule_free_optimizer_are_at_x(
    standard_promotion, name, devices
):
    algorithm = METHODS[name](optax.contrib.schedule_free_sgd(0.05))
    trainer, state = stepped(jd.with_eval_params(algorithm, X_OF), mesh=mesh_of(devices))
    plain, same = stepped(algorithm, mesh=mesh_of(devices))
    jax.tree.map(np.testing.assert_array_equal, state, same)  # it trains as before
    y = np.asarray(plain.gradient_at(same))
    if name == "all_reduce":
        x = np.stack([X_OF(same.shared.inner, same.shared.params)] * WORKERS)
    else:
        x = np.asarray(jax.vmap(X_OF)(same.local.inner, same.local.params))
    assert np.abs(x - y).max() > 1e-3
    np.testing.assert_allclose(trainer.readout(state), x.mean(0), rtol=1e-5, atol=1e-6)
    scores = trainer.evaluate(state, lambda params, _: params, jnp.zeros(()))
    np.testing.assert_allclose(scores.readout, x.mean(0), rtol=1e-5, atol=1e-6)
    np.testing.assert_allclose(scores.workers, x, rtol=1e-5, atol=1e-6)
    np.testing.assert_allclose(trainer.evaluated_at(state), x, rtol=1e-5, atol=1e-6)


@pytest.mark.medium
def test_evaluation_parameters_work_under_a_clock_and_faults(standard_promotion):
    algorithm = jd.with_eval_params(jd.all_reduce(optax.contrib.schedule_free_sgd(0.05)), X_OF)
    expected = stepped(algorithm)
    around = jd.faulty(algorithm, jd.faults.link_loss(0.0, seed=0))
    trainer, state = stepped(around, clock=jd.clock.constant(WORKERS))
    np.testing.assert_allclose(
        trainer.evaluated_at(state), expected[0].evaluated_at(expected[1]), rtol=1e-5
    )
    np.testing.assert_allclose(trainer.readout(state), expected[0].readout(expected[1]), rtol=1e-5)


@pytest.mark.parametrize("name", ["diloco", "push_sum", "elastic_averaging"])
def test_methods_that_have_no_such_point_are_rejected(name):
    optimizer = optax.contrib.schedule_free_sgd(0.05)
    algorithm = {
        "diloco": lambda: jd.diloco(optimizer, optax.sgd(1.0), period=2),
        "push_sum": lambda: jd.push_sum(optimizer, jd.topology.ring(WORKERS)),
        "elastic_averaging": lambda: jd.elastic_averaging(optimizer, period=2, attraction=0.1),
    }[name]()
    with pytest.raises(jd.Refused, match=r"write for example jd\.with_eval_params\(jd\.all_reduce"):
        jd.with_eval_params(algorithm, X_OF)
