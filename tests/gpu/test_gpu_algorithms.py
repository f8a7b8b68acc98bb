"""Every algorithm, with six workers on one GPU in float32, follows its NumPy reference in float64."""

import cases
import jax
import numpy as np
import pytest
import references
from trajectories import problem, trajectory

pytestmark = [pytest.mark.gpu, pytest.mark.medium]
WORKERS, STEPS = 6, 9


@cases.by_default(cases.FIRST_OF_FAMILIES, cases.FIRST)
def test_an_algorithm_follows_its_reference(name, label):
    case = cases.case(name, label)
    data = problem(WORKERS)
    expected = references.REFERENCES[case.recursion or name](
        data, STEPS, np.ones(data.dimension), **case.reference(WORKERS)
    )

    # By default a GPU rounds the factors of a float32 product to TF32, which has three digits.
    with jax.default_matmul_precision("highest"):
        points, readouts, _ = trajectory(
            case.make(WORKERS), data, devices=1, steps=STEPS, dtype=np.float32, parts=case.parts
        )

    np.testing.assert_allclose(points, expected.points, rtol=0, atol=2e-5)
    np.testing.assert_allclose(readouts, expected.readout, rtol=0, atol=2e-5)
