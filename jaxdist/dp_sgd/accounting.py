"""Epsilon and the noise multiplier, from the privacy loss distributions (PLD) of `dp_accounting`.

Ganesh, Tighter Privacy Analysis for Truncated Poisson Sampling, 2025. arXiv:2508.15089
"""

import bisect
import functools
import math
from collections import Counter
from typing import Any, NamedTuple

# A sample exceeds the size of the batch with a probability of at most OVERFLOW * delta. Truncating it adds at
# most that probability to delta in each step.
OVERFLOW = 1e-10
LEAST_NOISE = 0.125  # The search for less noise ends once it is below this multiplier.
# The most grid points for the privacy losses of one step. The time of the accountant is proportional to it.
POINTS = 20_000


class Mechanism(NamedTuple):
    """One step of DP-SGD, whose noise has a standard deviation of `noise_multiplier` clipping norms."""

    sampling_rate: float
    noise_multiplier: float


Steps = Counter[Mechanism]


def compute_epsilon_bound(steps: Steps, delta: float, *, points: float = POINTS) -> float:
    """An upper bound on the epsilon of some steps, for adding or removing the contribution of one record."""
    steps = +steps  # This drops the mechanisms that have no steps.
    if not steps:
        return 0.0

    grid = _choose_grid(steps, points)
    delta_after_truncation = delta * (1 - OVERFLOW * steps.total())
    return _compose_epsilon(tuple(sorted(steps.items())), delta_after_truncation, grid)


def _choose_grid(steps: Steps, points: float) -> float:
    """The spacing of the privacy losses. Any grid gives an upper bound, and a finer one a tighter bound."""
    typical_loss = min(rate / noise for rate, noise in steps)
    # `dp_accounting` follows the noise to ten standard deviations.
    largest_loss = max(
        math.log1p(rate * math.expm1(10 / noise + 0.5 / noise**2)) for rate, noise in steps
    )
    return min(max(typical_loss / 20, largest_loss / points, 1e-5), 0.01)


@functools.lru_cache(maxsize=16)
def _compose_epsilon(steps: tuple[tuple[Mechanism, int], ...], delta: float, grid: float) -> float:
    distributions = (
        _loss_distribution(mechanism, grid).self_compose(count) for mechanism, count in steps
    )
    composed = functools.reduce(lambda a, b: a.compose(b), distributions)
    return float(composed.get_epsilon_for_delta(delta))


@functools.lru_cache(maxsize=64)
def _loss_distribution(mechanism: Mechanism, grid: float) -> Any:
    from dp_accounting.pld import privacy_loss_distribution

    return privacy_loss_distribution.from_gaussian_mechanism(
        mechanism.noise_multiplier,
        sampling_prob=mechanism.sampling_rate,
        value_discretization_interval=grid,
    )


def calibrate(rate: float, count: int, *, epsilon: float, delta: float, spent: Steps) -> Mechanism:
    """The least noise, within 0.1 %, with which `count` further steps keep `spent` within `epsilon`."""

    def is_enough(noise: float) -> bool:
        return (
            compute_epsilon_bound(spent + Counter({Mechanism(rate, noise): count}), delta)
            <= epsilon
        )

    # The search comes from above, because little noise takes long to account for.
    high = max(rate * math.sqrt(count) / epsilon, 1.0)
    while not is_enough(high):
        high *= 2

    low = high / 1.5
    while low > LEAST_NOISE and is_enough(low):
        high = low
        low = high / 1.5

    while high > 1.001 * low:
        middle = (low + high) / 2
        if is_enough(middle):
            high = middle
        else:
            low = middle
    return Mechanism(rate, high)


def count_affordable_steps(
    mechanism: Mechanism, max_steps: int, *, epsilon: float, delta: float, spent: Steps
) -> int:
    """How many further steps, up to `max_steps`, keep `spent` within `epsilon`; -1 if it is above already."""

    def is_above(count: int) -> bool:
        return compute_epsilon_bound(spent + Counter({mechanism: count}), delta) > epsilon

    if not is_above(max_steps):
        return max_steps
    first_above = bisect.bisect_left(range(max_steps), True, key=is_above)
    return first_above - 1


def is_within(steps: Steps, *, epsilon: float, delta: float) -> bool:
    """Whether some steps stay within `epsilon`. A narrow miss is checked on the finest grid, slowly."""
    bound = compute_epsilon_bound(steps, delta)
    if epsilon < bound < 1.1 * epsilon:
        bound = compute_epsilon_bound(steps, delta, points=math.inf)
    return bound <= epsilon
