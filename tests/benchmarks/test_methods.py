"""The benchmark of the methods compares like with like."""

import pytest
from catalogue import CATALOGUE

from benchmarks import by_hand, methods

# Of each kind of steps one; the benchmark checks every method before it is timed.
METHODS = ("all_reduce", "diloco", "gossip", "downpour", "choco")


def test_every_method_is_measured_or_says_why_not():
    assert {*by_hand.METHODS} | {*by_hand.NOT_MEASURED} == {*CATALOGUE}
    assert not {*by_hand.METHODS} & {*by_hand.NOT_MEASURED}


@pytest.mark.slow
@pytest.mark.parametrize("name", METHODS)
def test_a_baseline_method_takes_the_steps_of_jaxdist(name, standard_promotion):
    pair = by_hand.METHODS[name]()
    assert pair.algorithm.name == name
    assert methods.difference(pair, methods.programs(pair), width=16) < methods.ROUNDING


@pytest.mark.slow
@pytest.mark.parametrize("name", ["gradient_tracking", "one_bit_adam"])
def test_a_baseline_with_the_extra_work_of_jaxdist_takes_the_same_steps(name, standard_promotion):
    pair = by_hand.ALIKE[name]()
    assert pair.algorithm.name == name
    assert methods.difference(pair, methods.programs(pair), width=16) < methods.ROUNDING


@pytest.mark.slow
def test_a_baseline_with_a_different_step_is_detected(standard_promotion):
    pair = by_hand.METHODS["gossip"]()._replace(algorithm=by_hand.METHODS["all_reduce"]().algorithm)
    assert methods.difference(pair, methods.programs(pair), width=16) > methods.ROUNDING
