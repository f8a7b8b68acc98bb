"""The delta of noise that consists of JAX's float32 normal numbers, from all 2**23 of their values."""

import math

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy.stats import norm

from jaxdist.execution.private_noise import DRAWS, add_noise

pytestmark = pytest.mark.medium
BIN = 0.01


@pytest.fixture(scope="module")
def normal_values():
    lowest = np.nextafter(np.float32(-1), np.float32(0))
    uniform = np.arange(2**23, dtype=np.float32) / 2**22 + lowest
    values = np.float32(2**0.5) * np.asarray(jax.lax.erf_inv(uniform))
    drawn = np.asarray(jax.random.normal(jax.random.key(0), (100_000,)))
    tail = drawn[drawn > 3.5]  # Here the values are far apart.
    assert abs(tail[:, None] - values[None, -3000:]).min(1).max() < 2e-6
    return values


def compare_deltas(values, draws, rate, noise, epsilon):
    """The delta of one step on one parameter, as a multiple of that with Gaussian noise."""
    single = np.bincount(np.rint((values - values[0]) / BIN).astype(int)) / len(values)
    summed = single
    for _ in range(draws - 1):
        summed = np.convolve(summed, single)
    width = BIN / math.sqrt(draws)
    bins = round(1 / noise / width)
    factor = (math.expm1(epsilon) + rate) / rate
    delta = np.maximum(np.pad(summed, (bins, 0)) - factor * np.pad(summed, (0, bins)), 0).sum()

    shift = bins * width
    threshold = math.log(factor) / shift + shift / 2
    return delta / (norm.sf(threshold - shift) - factor * norm.sf(threshold))


@pytest.mark.parametrize("setting", [(3.2e-5, 0.38, 3), (3.2e-6, 0.3, 8), (6.4e-3, 0.45, 8)])
def test_one_draw_multiplies_delta_and_the_sum_keeps_it(normal_values, setting):
    assert normal_values.max() == pytest.approx(5.22, abs=0.01)
    assert compare_deltas(normal_values, 1, *setting) > 400
    assert compare_deltas(normal_values, 4, *setting) > 1.04
    assert compare_deltas(normal_values, DRAWS, *setting) == pytest.approx(1, abs=0.05)


def test_the_noise_is_a_scaled_sum_of_independent_draws(monkeypatch):
    normal = jax.random.normal
    monkeypatch.setattr(jax.random, "normal", lambda *a, **k: jnp.sign(normal(*a, **k)))
    noise = add_noise(jnp.zeros(50_000), jax.random.key(0), deviation=3.0, constrain=lambda x: x)
    assert float(noise.max()) == pytest.approx(3 * math.sqrt(DRAWS), rel=1e-5)
    assert float(noise.std()) == pytest.approx(3, rel=0.02)


@pytest.mark.medium
def test_arrays_of_one_shape_keep_their_places_and_get_independent_noise():
    sizes = [4000, 4000, 4001, 4000, 70_000, 70_000]
    total = [jnp.full(size, 100.0 * i) for i, size in enumerate(sizes)]
    noisy = add_noise(total, jax.random.key(0), deviation=3.0, constrain=lambda x: x)
    noise = np.stack([(x - mean)[:4000] for x, mean in zip(noisy, total, strict=True)])
    np.testing.assert_allclose(noise @ noise.T / 4000, 9 * np.eye(len(sizes)), atol=0.7)
