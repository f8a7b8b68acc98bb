"""What the optimizer of a client keeps between rounds of federated averaging, and what begins anew."""

from typing import NamedTuple

import cases
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from trajectories import mesh_of

import jaxdist as jd

W, ROUND = 4, 3


def ramp(count):
    return 0.01 * jnp.asarray(count, jnp.float32)


class Since(NamedTuple):
    """A state of an optimizer that neither optax nor jaxdist knows."""

    begun: jax.Array


def _own():
    def update(updates, state, params=None):
        moved = jax.tree.map(lambda x: -ramp(state.begun) * x, params)
        return moved, Since(state.begun + 1)

    return optax.GradientTransformation(lambda params: Since(jnp.int32(0)), update)


# Each of these takes x to x - ramp(t) x at step t, whatever the gradient.
SHRINKING = {
    "weight decay": lambda: optax.chain(
        optax.scale(0.0), optax.add_decayed_weights(ramp), optax.scale(-1.0)
    ),
    "an optimizer of one's own": _own,
    "in a chain, masked": lambda: optax.chain(optax.scale(0.5), optax.masked(_own(), True)),
}


def ran(optimizer, steps, x, **options):
    """The readout after so many steps with a gradient of one."""
    algorithm = jd.federated(optimizer, local_steps=ROUND, **options)
    trainer = jd.execute(algorithm, lambda x, batch, key: (x.sum(), {}), workers=W, mesh=mesh_of(1))
    state = trainer.init(x)
    for _ in range(steps):
        state, _ = trainer.step(state, np.zeros(W, np.float32))
    return np.asarray(trainer.readout(state))


@pytest.mark.medium
@pytest.mark.parametrize("name", cases.sample(SHRINKING, ["weight decay"]))
def test_a_schedule_continues_over_rounds_whatever_state_counts_its_steps(standard_promotion, name):
    steps = 3 * ROUND
    for schedule, counts in (("global", range(steps)), ("round", [*range(ROUND)] * 3)):
        expected = np.prod([1 - 0.01 * t for t in counts])
        readout = ran(SHRINKING[name](), steps, jnp.ones(2), schedule=schedule)
        np.testing.assert_allclose(readout, expected, rtol=1e-5)


@pytest.mark.medium
def test_pruning_reaches_its_share_over_rounds(standard_promotion):
    optimizer = jd.pruning.magnitude(optax.sgd(0.0), lambda t: jnp.minimum(t / 8, 0.9), every=2)
    x = ran(optimizer, 4 * ROUND, jnp.arange(1.0, 11.0).reshape(2, 5))
    assert (x == 0).sum() == 9


@pytest.mark.slow
def test_gradients_accumulate_over_rounds(standard_promotion):
    """Every fourth gradient a step, in rounds of three; who does not take part adds nothing."""
    every_fourth = optax.MultiSteps(optax.sgd(0.1), 4)
    np.testing.assert_allclose(ran(every_fourth, 4 * ROUND, jnp.zeros(2)), -0.3, rtol=1e-5)
    some = ran(every_fourth, 40 * ROUND, jnp.zeros(2), clients_per_round=2)
    # Each of the workers steps by 0.1 or not at all, and so does the mean of two by 0.05.
    np.testing.assert_allclose(some / 0.05, np.rint(some / 0.05), atol=1e-3)
    assert (some < -2).all()
