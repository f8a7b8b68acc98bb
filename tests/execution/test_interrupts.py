"""Ctrl-C ends a loop of one's own, and leaves it a valid state."""

import dataclasses
import signal
import time

import numpy as np
import optax
import pytest

import jaxdist as jd

BATCH = np.ones((2, 1), np.float32)


@pytest.fixture(autouse=True)
def default_handler():
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    assert signal.signal(signal.SIGINT, previous) is signal.default_int_handler


def make_trainer(*, before=0, after=0):
    """A trainer whose third step gets so many interrupts before and after it donates the state."""
    trainer = jd.execute(jd.all_reduce(optax.sgd(1.0)), lambda w, x, key: (w * x[0], {}), workers=2)

    def step(state, batch):
        is_third = state.step == 2
        for _ in range(before if is_third else 0):
            signal.raise_signal(signal.SIGINT)
        result = trainer.programs.step(state, batch)
        for _ in range(after if is_third else 0):
            signal.raise_signal(signal.SIGINT)
        return result

    return dataclasses.replace(trainer, programs=trainer.programs._replace(step=step))


def train_until_interrupted(trainer, steps):
    state = trainer.init(0.0)
    try:
        for _ in range(steps):
            state, _ = trainer.step(state, BATCH)
        time.sleep(30)
    except KeyboardInterrupt:
        return state
    raise AssertionError("the interrupt was lost")


@pytest.mark.parametrize("steps", [3, 10], ids=["in the last step", "before further steps"])
def test_an_interrupt_after_the_donation_comes_when_the_loop_has_the_new_state(steps):
    trainer = make_trainer(after=1)
    state = train_until_interrupted(trainer, steps)
    time.sleep(0.1)  # No second interrupt may follow.
    assert trainer.readout(state) == -3


def test_an_interrupt_before_the_donation_and_a_second_one_come_at_once():
    trainer = make_trainer(before=1)
    assert trainer.readout(train_until_interrupted(trainer, 10)) == -2

    trainer = make_trainer(after=2)
    with pytest.raises(jd.Refused, match="an interrupt"):
        trainer.readout(train_until_interrupted(trainer, 10))
