"""The EMA of an optimizer that accumulates gradients decays once for each update."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd

pytestmark = pytest.mark.usefixtures("standard_promotion")
SGD = optax.sgd(1.0)


def trainer_of(optimizer, decay=0.25, **options):
    algorithm = jd.averaged(jd.all_reduce(optimizer), decay=decay, **options)
    return jd.execute(algorithm, lambda w, x, key: (-w * x, {}), workers=2)


ACCUMULATING = {
    "chain": optax.chain(optax.clip(1.0), optax.MultiSteps(SGD, 2)),
    "guarded": optax.MultiSteps(SGD, 2, should_skip_update_fn=optax.skip_not_finite),
    "apply_every": optax.chain(optax.sgd(0.5), optax.apply_every(2)),
    "inside": optax.apply_if_finite(optax.MultiSteps(SGD, 2), 3),
}


@pytest.mark.parametrize("name", ACCUMULATING)
def test_the_ema_decays_only_when_the_optimizer_updates(name):
    trainer = trainer_of(ACCUMULATING[name])
    state = trainer.init(jnp.zeros(()))
    averages = []
    for _ in range(4):  # The model is 0, 1, 1 and 2.
        state, _ = trainer.step(state, jnp.ones(2))
        averages.append(float(trainer.readout(state)))
    assert averages == [0, 0.75, 0.75, 0.25 * 0.75 + 0.75 * 2]


def test_a_schedule_of_the_decay_counts_the_updates():
    def train(optimizer, steps):
        trainer = trainer_of(optimizer, decay=lambda count: (1 + count) / (4 + count))
        return trainer.readout(trainer.steps(trainer.init(jnp.zeros(())), np.ones((steps, 2)))[0])

    assert train(optax.MultiSteps(SGD, 3), 9) == train(SGD, 3)


@pytest.mark.parametrize(
    "optimizer",
    [optax.MultiSteps(SGD, lambda count: 2 + count), optax.masked(optax.apply_every(2), True)],
    ids=["varying", "masked"],
)
def test_an_optimizer_without_one_interval_needs_the_steps_of_a_decay(optimizer):
    with pytest.raises(jd.Refused, match="decay_steps=k"):
        trainer_of(optimizer).abstract_state(jnp.zeros(()))
    trainer_of(optimizer, decay_steps=1).abstract_state(jnp.zeros(()))


def test_the_ema_decays_once_in_the_given_steps():
    trainer = trainer_of(optax.MultiSteps(SGD, 2), decay_steps=2)
    state = trainer.init(jnp.zeros(()))
    for _ in range(3):  # The model is 1 after the second and the third.
        state, _ = trainer.step(state, jnp.ones(2))
    assert trainer.readout(state) == 0.75


def test_the_steps_of_a_decay_are_a_count():
    with pytest.raises(jd.Refused, match="decay_steps=0"):
        trainer_of(SGD, decay_steps=0)
