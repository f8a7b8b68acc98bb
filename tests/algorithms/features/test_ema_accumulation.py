"""The EMA of an optimizer that accumulates gradients has to be told how often it decays."""

import jax.numpy as jnp
import optax
import pytest

import jaxdist as jd

pytestmark = pytest.mark.usefixtures("standard_promotion")
SGD = optax.sgd(1.0)


def trainer_of(optimizer, **options):
    algorithm = jd.averaged(jd.all_reduce(optimizer), decay=0.25, **options)
    return jd.execute(algorithm, lambda w, x, key: (-w * x, {}), workers=2)


ACCUMULATING = {
    "chain": optax.chain(optax.clip(1.0), optax.MultiSteps(SGD, 2)),
    "guarded": optax.MultiSteps(SGD, 2, should_skip_update_fn=optax.skip_not_finite),
    "apply_every": optax.chain(SGD, optax.apply_every(2)),
}


@pytest.mark.parametrize("name", ACCUMULATING)
def test_an_accumulating_optimizer_gets_a_warning_until_the_steps_of_a_decay_are_given(name):
    with pytest.warns(jd.ResultWarning, match="MultiSteps.*decay_steps=k"):
        trainer_of(ACCUMULATING[name]).abstract_state(jnp.zeros(()))
    trainer_of(ACCUMULATING[name], decay_steps=1).abstract_state(jnp.zeros(()))


def test_an_interval_of_one_step_gets_no_warning():
    trainer_of(optax.MultiSteps(SGD, 1)).abstract_state(jnp.zeros(()))


def test_the_ema_decays_once_in_the_given_steps():
    trainer = trainer_of(optax.MultiSteps(SGD, 2), decay_steps=2)
    state = trainer.init(jnp.zeros(()))
    for _ in range(3):  # The model is 1 after the second and the third.
        state, _ = trainer.step(state, jnp.ones(2))
    assert trainer.readout(state) == 0.75


def test_the_steps_of_a_decay_are_a_count():
    with pytest.raises(jd.Refused, match="decay_steps=0"):
        trainer_of(SGD, decay_steps=0)
