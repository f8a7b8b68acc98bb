"""A stored sweep shows the values of its runs."""

import optax
import pytest
from support.second_runs import make_experiment

import jaxdist as jd

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("standard_promotion")]


def experiment(*, momentum=0.5, hidden=(8, 4)):
    return make_experiment(optax.sgd(0.1, momentum), steps=2)


def test_a_default_that_is_a_tuple_has_a_column(tmp_path):
    jd.sweep(experiment, tmp_path, values={"momentum": [0.1, 0.2]}, verbose=False)
    assert jd.compare(tmp_path).table["hidden"].tolist() == [(8, 4)] * 2
