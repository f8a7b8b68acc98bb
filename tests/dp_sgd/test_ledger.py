"""The accounting of a budget, and its file."""

from collections import Counter

import numpy as np
import pytest
from scipy.special import ndtr

import jaxdist as jd
from jaxdist.dp_sgd import accounting, budget, ledger
from jaxdist.dp_sgd.ledger import Entry, Ledger

SPENT = Ledger(3.0, 1e-5, {"start": Entry("first", 100, 1.0, 20.0, 2.0, 100)})


def exact_delta(epsilon, *parts):
    """That of Gaussian noise without sampling (Balle and Wang, 2018), for pairs of steps and noise."""
    mu = np.sqrt(sum(steps / noise**2 for steps, noise in parts))
    return ndtr(mu / 2 - epsilon / mu) - np.exp(epsilon) * ndtr(-mu / 2 - epsilon / mu)


@pytest.mark.medium
@pytest.mark.parametrize("epsilon", [0.01, 1.0, 8.0, 100.0])
def test_the_noise_is_enough_and_hardly_more(epsilon):
    _, noise = accounting.calibrate(1.0, 50, epsilon=epsilon, delta=1e-5, spent=Counter())
    assert exact_delta(epsilon, (50, noise)) <= 1e-5 < exact_delta(epsilon, (50, noise / 1.003))


@pytest.mark.medium
def test_a_second_training_gets_the_rest_of_the_ledger_and_a_longer_one_the_rest_of_its_epsilon():
    entry, steps = budget.plan(Entry("second", 0, 1.0, 0.0, 3.0, 100), SPENT, {}, remaining=100)
    within, beyond = (
        exact_delta(3.0, (100, 20.0), (n, entry.noise_multiplier)) for n in (steps, steps + 1)
    )
    assert within <= 1e-5 < beyond
    entry, steps = budget.plan(Entry("first", 0, 1.0, 0.0, 3.0, 150), SPENT, {}, remaining=50)
    assert steps == 50
    assert 0.97e-5 < exact_delta(3.0, (100, 20.0), (50, entry.noise_multiplier)) <= 1e-5


def test_any_damage_to_a_ledger_is_noticed(tmp_path):
    with ledger.lock_ledger(path := tmp_path / "a.ledger") as file:
        file.write(SPENT)
    assert ledger.read(path) == SPENT
    whole = path.read_bytes()
    flipped = [whole[:i] + bytes([x ^ 1]) + whole[i + 1 :] for i, x in enumerate(whole)]
    for damaged in (b"", b"[]", b"{}", b"1", whole[:-9], *flipped):
        path.write_bytes(damaged)
        with pytest.raises(jd.Refused, match="nothing is released"):
            ledger.read(path)


def test_a_ledger_serves_one_training_and_must_stay_in_place(tmp_path):
    with ledger.lock_ledger(path := tmp_path / "a.ledger") as file:
        file.write(SPENT)
        with (
            pytest.raises(jd.Refused, match=r"a.ledger is in use by .*: wait for it$"),
            ledger.lock_ledger(path),
        ):
            pass
        path.unlink()
        with pytest.raises(jd.Refused, match="removed or replaced"):
            file.write(SPENT)
