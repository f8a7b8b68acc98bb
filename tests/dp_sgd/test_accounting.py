"""The accountant is quick for large data sets, and remains an upper bound."""

import time
from collections import Counter

import pytest
from dp_accounting.pld.privacy_loss_distribution import from_gaussian_mechanism

from jaxdist.dp_sgd import accounting, budget
from jaxdist.dp_sgd.ledger import Entry, Ledger


def compute_epsilon(rate, noise, steps, delta, grid):
    step = from_gaussian_mechanism(noise, sampling_prob=rate, value_discretization_interval=grid)
    return step.self_compose(steps).get_epsilon_for_delta(delta)


@pytest.mark.slow
@pytest.mark.parametrize("steps", [pytest.param(400, marks=pytest.mark.essential), 1_000_000])
def test_ten_million_rows_take_seconds_and_a_finer_grid_gives_slightly_less(steps):
    began = time.process_time()
    mechanism = accounting.calibrate(32 / 1e7, steps, epsilon=3, delta=1e-8, spent=Counter())
    assert time.process_time() - began < 15
    stated = accounting.compute_epsilon_bound(Counter({mechanism: steps}), 1e-8)
    finer = compute_epsilon(*mechanism, steps, 1e-8, 1e-4)
    assert 2.95 < finer <= 3
    # At this delta, the rounding of the accountant's FFT moves each epsilon by up to 5e-6.
    assert finer - 1e-5 <= stated <= 3


@pytest.mark.slow
def test_a_training_that_was_calibrated_on_the_finer_grid_can_take_all_its_steps():
    epsilon = compute_epsilon(1e-3, 0.7, 10_000, 1e-6, 1e-3 / 0.7 / 20) + 1e-5
    entry = Entry("old", 4000, 1e-3, 0.7, epsilon, 10_000)
    assert (
        accounting.compute_epsilon_bound(Counter({accounting.Mechanism(1e-3, 0.7): 10_000}), 1e-6)
        > epsilon
    )
    wanted = entry._replace(steps=0, noise_multiplier=0.0)
    ledger = Ledger(epsilon, 1e-6, {"start": entry})
    assert budget.plan(wanted, ledger, {}, remaining=6000)[1] == 6000
    assert budget.plan(wanted, ledger, {}, remaining=6010)[1] <= 6000
