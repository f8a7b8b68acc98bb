"""Workers hold a model only if each of them has every entry of each of its arrays."""

import numpy as np
import pytest

from jaxdist.run.evaluation import equal_models

MODEL = {name: np.arange(6, dtype=np.float32).reshape(2, 3) for name in "abc"}


def compare(points):
    return tuple(map(bool, equal_models.compare(lambda x: x, points, MODEL)))


def copy_to_workers():
    return {name: np.stack([array] * 3) for name, array in MODEL.items()}


def test_copies_are_equal():
    assert compare(copy_to_workers()) == (True, True)


@pytest.mark.parametrize("name", MODEL)
@pytest.mark.parametrize("worker", [0, 2])
def test_one_entry_of_one_worker_in_any_array_makes_a_difference(name, worker):
    points = copy_to_workers()
    points[name][worker, 1, 2] += 1
    assert compare(points) == (False, False)


@pytest.mark.parametrize("name", MODEL)
@pytest.mark.parametrize("change", [-1, 1])
def test_workers_may_agree_on_another_model(name, change):
    points = copy_to_workers()
    points[name][:, 0, 1] += change
    assert compare(points) == (False, True)
