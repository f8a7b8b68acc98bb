"""Pruned weights are the smallest ones, stay zero, and are the same for all workers."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd

WORKERS, SHAPE, RATE, EVERY = 4, (8, 6), 0.1, 5


def loss(params, target, key):
    return 0.5 * jnp.sum((params["w"] - target) ** 2) + 0.5 * jnp.sum((params["b"] - 1) ** 2), {}


def trajectory(algorithm, steps):
    """The state after each step, from parameters and for targets that all differ."""
    draw = np.random.default_rng(0)
    start = {"w": jnp.float32(draw.normal(size=SHAPE)), "b": jnp.zeros(6)}
    targets = draw.normal(size=(steps, WORKERS, *SHAPE)).astype(np.float32)
    trainer = jd.execute(algorithm, loss, workers=WORKERS)
    state, reached = trainer.init(start), []
    for target in targets:
        state, _ = trainer.step(state, target)
        reached.append((jax.device_get(trainer.readout(state)), jax.device_get(state)))
    return np.float64(start["w"]), np.float64(targets), reached


def schedule(step):
    return 0.75 * np.minimum(step / 10, 1)


@pytest.mark.medium
def test_the_smallest_weights_become_zero_on_schedule(standard_promotion):
    """An independent recursion in float64."""
    optimizer = jd.pruning.magnitude(
        optax.sgd(RATE, momentum=0.5), lambda count: 0.75 * jnp.minimum(count / 10, 1), every=EVERY
    )
    x, targets, reached = trajectory(jd.all_reduce(optimizer), 18)
    velocity, pruned = np.zeros(SHAPE), np.zeros(SHAPE, bool)
    for step, (target, (readout, _)) in enumerate(zip(targets, reached, strict=True)):
        if step % EVERY == 0:
            pruned = np.zeros(SHAPE, bool)
            smallest = np.argsort(np.abs(x).ravel())[: round(schedule(step) * x.size)]
            pruned.flat[smallest] = True
        gradient = np.where(pruned, 0, (x - target).mean(0))
        velocity = 0.5 * velocity + gradient
        x = np.where(pruned, 0, x - RATE * velocity)
        np.testing.assert_allclose(readout["w"], x, atol=1e-5)
        assert (readout["w"][pruned] == 0).all()
        assert (readout["b"] != 0).all()
    assert pruned.mean() == 0.75


@pytest.mark.medium
def test_workers_with_local_steps_prune_the_same_weights(standard_promotion):
    optimizer = jd.pruning.magnitude(optax.sgd(RATE), 0.5, every=2 * EVERY)
    _, _, reached = trajectory(jd.local_sgd(optimizer, period=EVERY), 3 * EVERY)
    for readout, state in reached:
        kept = state.local.inner.kept["w"]
        assert (kept == kept[0]).all()
        assert (readout["w"] == 0).mean() == 0.5


@pytest.mark.medium
def test_two_of_four_weights_stay_along_the_axis_that_is_summed(standard_promotion):
    optimizer = jd.pruning.structured(optax.sgd(RATE), every=EVERY)
    start, _, reached = trajectory(jd.all_reduce(optimizer), 1)
    groups = reached[0][0]["w"].reshape(2, 4, 6)
    assert ((groups != 0).sum(1) == 2).all()
    largest = np.sort(np.abs(start.reshape(2, 4, 6)), axis=1)[:, 2]
    assert ((groups != 0) == (np.abs(start.reshape(2, 4, 6)) >= largest[:, None])).all()


def test_an_axis_that_groups_do_not_fill_stays_whole(standard_promotion):
    optimizer = jd.pruning.structured(optax.sgd(RATE), keep=1, of=3)
    _, _, reached = trajectory(jd.all_reduce(optimizer), 1)
    assert (reached[0][0]["w"] != 0).all()


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: jd.pruning.magnitude(optax.sgd(0.1), 1.0), "write sparsity=0.9"),
        (lambda: jd.pruning.magnitude(optax.sgd(0.1), 0.5, every=0), "every=0"),
        (lambda: jd.pruning.structured(optax.sgd(0.1), keep=4, of=4), "write keep=2, of=4"),
    ],
)
def test_impossible_numbers_are_rejected(make, message):
    with pytest.raises(jd.Refused, match=message):
        make()
