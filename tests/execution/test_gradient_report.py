"""The metrics that are computed from a gradient."""

import cases
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.execution import gradient_report
from jaxdist.worker import scope

pytestmark = pytest.mark.medium

DTYPES = ("float16", "bfloat16", "float32", "float64", "complex64")


@pytest.mark.parametrize("dtype", cases.one_in(3, DTYPES))
def test_the_largest_numbers_are_finite_and_a_single_nan_or_infinity_is_found(dtype, x64):
    largest = jnp.full(100_000, jnp.finfo(dtype).max, dtype)
    bad = [largest.at[-1].set(value) for value in (jnp.inf, -jnp.inf, jnp.nan)]
    empty = jnp.zeros((0, 3), dtype)
    flags = gradient_report.finite(jnp.float32(1), [largest, *bad, empty])
    assert flags.tolist() == [True, True, False, False, False, True]


def test_the_norm_of_a_complex_gradient_is_that_of_its_magnitudes():
    assert gradient_report.norm([jnp.array([3 + 4j]), jnp.array([12.0])]) == 13


@pytest.mark.parametrize("devices", cases.sample([1, 4], [4]))
def test_every_worker_reports_whether_its_gradient_is_finite(devices):
    def loss(params, slope, key):
        return (params["a"] * slope[0]).sum() + params["b"] * slope[1], {}

    mesh = jax.make_mesh((devices,), ("worker",), devices=jax.devices()[:devices])
    algorithm = jd.local_sgd(optax.sgd(0.1), period=2)
    trainer = jd.execute(algorithm, loss, workers=4, mesh=mesh, finite=True)
    state = trainer.init({"a": jnp.zeros(3), "b": jnp.float32(0)})
    # The squares of the second worker's gradient overflow, and every number is finite.
    slopes = np.float32([[1, 1], [3e38, 1], [1, np.inf], [np.nan, 1]])
    _, metrics = trainer.step(state, slopes)
    of_a, of_b = metrics["finite"][:, 1], metrics["finite"][:, 2]
    assert of_a.tolist() == [True, True, True, False]
    assert of_b.tolist() == [True, True, False, True]


@pytest.mark.parametrize("number", [complex(np.nan, 0), complex(0, np.inf)])
def test_either_part_of_a_complex_number_may_be_the_one_that_is_not_finite(number):
    flags = gradient_report.finite(jnp.float32(1), [jnp.array([1, number]), jnp.array([1j])])
    assert flags.tolist() == [True, False, True]


def test_the_flags_that_move_into_a_backward_pass_are_the_same_and_need_no_conditional():
    def find_flags(grads):
        with scope.enter(jnp.int32(0), workers=1, lanes=1, mapped=False, sums_by_layer=True):
            return gradient_report.finite(jnp.float32(1), grads)

    grads = [np.float32([[3e38, 3e38]]), np.float32([[1], [np.inf]])]
    assert find_flags(grads).tolist() == [True, True, False]
    assert "cond" not in str(jax.make_jaxpr(find_flags)(grads))
