"""Each worker draws its own noise if an optimizer holds a raw random key, `jax.random.PRNGKey`."""

from typing import NamedTuple

import cases
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from trajectories import mesh_of

import jaxdist as jd

pytestmark = pytest.mark.medium

COUNTS = np.array([7, 5], np.uint32)  # which look like a key


class Noise(NamedTuple):
    key: jax.Array
    counts: jax.Array


def noise():
    """Replaces the gradient by noise, as users write it."""

    def init(params):
        return Noise(jax.random.PRNGKey(0), jnp.asarray(COUNTS))

    def update(updates, state, params=None):
        key, now = jax.random.split(state.key)
        drawn = jax.tree.map(lambda x: jax.random.normal(now, x.shape), updates)
        return drawn, Noise(key, state.counts + jnp.uint32(1))

    return optax.GradientTransformation(init, update)


def drawn_by_many():
    """One key for each of two draws, drawn from inside a conditional and a loop."""

    def update(updates, keys, params=None):
        def draw(key):
            return jax.lax.cond(updates.sum() < 1e9, jax.random.normal, lambda key: 0.0, key)

        total, _ = jax.lax.scan(lambda total, key: (total + draw(key), None), 0.0, keys)
        return jnp.full_like(updates, total), jax.vmap(lambda key: jax.random.split(key)[0])(keys)

    return optax.GradientTransformation(
        lambda params: jax.random.split(jax.random.PRNGKey(0), 2), update
    )


def trained(algorithm, workers, steps=1):
    trainer = jd.execute(
        algorithm, lambda x, batch, key: (x.sum(), {}), workers=workers, mesh=mesh_of(1)
    )
    state = trainer.init(jnp.zeros(5))
    for _ in range(steps):
        state, _ = trainer.step(state, np.zeros(workers, np.float32))
    return trainer, state


def differ(points):
    return len(np.unique(np.asarray(points)[:, 0])) == len(points)


METHODS = {
    "local_sgd": lambda optimizer: jd.local_sgd(optimizer, period=100),
    "gossip": lambda optimizer: jd.gossip(
        optimizer, jd.topology.ring(4), order="combine_while_adapt"
    ),
    "federated": lambda optimizer: jd.federated(optimizer, local_steps=100),
}


@pytest.mark.parametrize("optimizer", [noise, drawn_by_many])
@pytest.mark.parametrize("name", cases.sample(METHODS, ["local_sgd"]))
def test_workers_draw_different_noise_and_nothing_else_is_taken_for_a_key(name, optimizer):
    trainer, state = trained(METHODS[name](optimizer()), 4)
    assert differ(trainer.gradient_at(state))
    if optimizer is noise:
        np.testing.assert_array_equal(state.local.inner.counts, np.tile(COUNTS + 1, (4, 1)))


@pytest.mark.slow
@pytest.mark.parametrize("schedule", ["global", "round"])
def test_raw_keys_continue_over_rounds(schedule):
    algorithm = jd.federated(noise(), local_steps=1, schedule=schedule)
    (_, once), (_, twice) = (trained(algorithm, 4, steps) for steps in (1, 2))
    first = np.asarray(once.shared.params)
    assert np.abs(np.asarray(twice.shared.params) - 2 * first).max() > 0.1


def test_raw_keys_stay_different_for_another_number_of_workers():
    before, state = trained(jd.local_sgd(noise(), period=100), 4)
    after, _ = trained(jd.local_sgd(noise(), period=100), 6, steps=0)
    new, _ = jd.resize(state, before, after)
    new, _ = after.step(new, np.zeros(6, np.float32))
    assert differ(after.gradient_at(new))
    np.testing.assert_array_equal(new.local.inner.counts, np.tile(COUNTS + 2, (6, 1)))
