"""Methods that take a learning rate say so if they get an optax optimizer."""

import optax
import pytest

import jaxdist as jd

OPTIMIZER, RING = optax.sgd(0.1), jd.topology.ring(4)
CALLS = {
    "jd.dgc(0.1": lambda: jd.dgc(OPTIMIZER, ratio=0.1),
    "jd.one_bit_adam(0.001": lambda: jd.one_bit_adam(OPTIMIZER, warmup_steps=10),
    "jd.decentlam(0.1": lambda: jd.decentlam(OPTIMIZER, RING, momentum=0.9),
    "jd.quasi_global_momentum(0.1": lambda: jd.quasi_global_momentum(OPTIMIZER, RING, momentum=0.9),
    "learning_rate=0.1": lambda: jd.slow_momentum(OPTIMIZER, period=2, learning_rate=OPTIMIZER),
    "slow_learning_rate=0.1": lambda: jd.slow_momentum(
        OPTIMIZER, period=2, learning_rate=0.1, slow_learning_rate=OPTIMIZER
    ),
    "block_learning_rate=1.0": lambda: jd.block_momentum(
        OPTIMIZER, period=2, block_learning_rate=OPTIMIZER
    ),
    "jd.learning_rates.linear(0.1": lambda: jd.learning_rates.linear(OPTIMIZER, 8, warmup_steps=10),
}


@pytest.mark.parametrize("written", CALLS)
def test_an_optimizer_in_place_of_a_learning_rate_is_rejected_with_a_one_line_error(written):
    with pytest.raises(jd.Refused) as refusal:
        CALLS[written]()
    message = str(refusal.value)
    assert "learning_rate is an optax optimizer: expected a number" in message
    assert f"write {written}" in message
    assert "\n" not in message
