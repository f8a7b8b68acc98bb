"""The decay of an EMA may be a schedule, for weights, model state, clients and sites alike."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest
from trajectories import read_global_model

import jaxdist as jd

SGD = optax.sgd(0.1)
TARGETS = np.arange(4, dtype=np.float32)[:, None]
ALGORITHMS = {
    "all_reduce": lambda: jd.all_reduce(SGD),
    "gossip": lambda: jd.gossip(SGD, jd.topology.ring(4)),
    "pool of clients": lambda: jd.federated(SGD, local_steps=2, clients=8, clients_per_round=3),
}


def warm_up(step):
    return (1 + step) / (4 + step)


def loss_fn(model, target):
    loss = jnp.mean((model["body"] - target) ** 2 + (model["head"] - target) ** 2)
    return loss, {"count": model["count"] + 1}


def read_models(algorithm, steps, **roles):
    trainer = jd.execute(algorithm, loss_fn, workers=4, **roles)
    state = trainer.init(dict.fromkeys(("body", "head", "count"), np.float32(0)))
    for _ in range(steps):
        state, _ = trainer.step(state, TARGETS)
        yield np.array([*read_global_model(trainer, state).values()], np.float64)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("name", "decay_steps"), [*((name, 1) for name in ALGORITHMS), ("all_reduce", 3)]
)
def test_a_schedule_equals_its_recursion(name, decay_steps):
    roles = {"mutable": "count", "personal": "head"}
    averaged = jd.averaged(ALGORITHMS[name](), decay=warm_up, decay_steps=decay_steps)
    models = zip(*(read_models(x, 9, **roles) for x in (ALGORITHMS[name](), averaged)), strict=True)

    expected = np.zeros(3)
    for step, (readout, average) in enumerate(models):
        decay = warm_up(step // decay_steps) ** (1 / decay_steps)
        expected = decay * expected + (1 - decay) * readout
        np.testing.assert_allclose(average, expected, atol=2e-6)
