"""Local SGD with two periods: for groups and all workers, or for parameters and memory."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample
from trajectories import mesh_of, problem, trajectory

import jaxdist as jd

OPTIMIZER = optax.sgd(0.1, momentum=0.5)


def loss(x, target, key):
    return (x - target) ** 2 / 2, {}


def after_a_step(algorithm, *, devices, **options):
    """The points of 12 workers, each of which has stepped to the square of its index."""
    trainer = jd.execute(algorithm, loss, workers=12, mesh=mesh_of(devices), **options)
    state, metrics = trainer.step(trainer.init(jnp.zeros(())), jnp.arange(12.0) ** 2)
    return trainer.gradient_at(state), metrics


# Groups within a device, of whole devices, and across their borders.
LAYOUTS = [(4, 3), (6, 2), (2, 6), (3, 4), (2, 3), (3, 1), (12, 4)]


@pytest.mark.parametrize(("groups", "devices"), sample(LAYOUTS, [(4, 3)]))
@pytest.mark.parametrize("reproducible", sample([False, True], [False]))
def test_a_group_has_its_mean_on_any_layout(groups, devices, reproducible):
    algorithm = jd.local_sgd(optax.sgd(1.0), period=(1, 2), groups=groups)
    points, _ = after_a_step(algorithm, devices=devices, reproducible=reproducible)
    means = (np.arange(12.0) ** 2).reshape(groups, -1).mean(1)
    np.testing.assert_allclose(points, np.repeat(means, 12 // groups), rtol=1e-6)


@pytest.mark.slow
def test_a_group_averages_and_waits_for_its_present_members():
    algorithm = jd.local_sgd(optax.sgd(1.0), period=(1, 2), groups=4)
    algorithm = jd.faulty(algorithm, jd.faults.workers_lost([1], stop=9))
    points, metrics = after_a_step(algorithm, devices=3, clock=jd.clock.speeds([1.0] * 11 + [0.25]))
    np.testing.assert_allclose(points[:4], [2, 0, 2, 50 / 3], rtol=1e-6)
    assert metrics["waiting_seconds"] == pytest.approx(2 * 3 / 11)


@pytest.mark.parametrize(
    ("given", "same"),
    [
        (dict(period=(3, 6), groups=1), dict(period=3)),
        (dict(period=(3, 3), groups=2), dict(period=3)),
        (dict(period=3, memory_period=3), dict(period=3, memory="averaged")),
    ],
)
@pytest.mark.medium
def test_equal_periods_and_one_group_are_local_sgd(x64, given, same):
    ours, theirs = (
        trajectory(jd.local_sgd(OPTIMIZER, **options), problem(4), devices=2, steps=7)[0]
        for options in (given, same)
    )
    np.testing.assert_array_equal(ours, theirs)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (dict(period=(2, 5), groups=2), r"write period=\(4, 16\)"),
        (dict(period=2, groups=2), r"write period=\(2, 8\)"),
        (dict(period=(2, 4), groups=5), "write a divisor of 12"),
        (dict(period=2, memory_period=0), "memory_period=0"),
    ],
)
def test_periods_and_groups_that_do_not_fit_are_rejected(options, words):
    with pytest.raises(jd.Refused, match=words):
        after_a_step(jd.local_sgd(OPTIMIZER, **options), devices=1)
