"""The invariant of lost links: what every method that talks to neighbors keeps at 1 % and at 10 % loss.

`INVARIANT` is the table; `python -m benchmarks faulty_links` takes more steps. Two things are kept
or not. The *mean*: under gradients that do not depend on where a worker stands, the mean of the workers goes
the way of one worker alone with the mean gradient, to 1e-10, whatever is lost. The *minimizer*: on data that
differ, the readout ends in the minimizer of the mean, to 1e-10, or as far off as said.
"""

from typing import NamedTuple

import jax.numpy as jnp
import numpy as np
import optax
import pytest
import references
from cases import sample
from catalogue import decentralized
from trajectories import mesh_of

import jaxdist as jd

W, N, RATE, MOMENTUM, STEPS = 8, 4, 0.05, 0.5, 600
DATA = references.quadratic(W, N, seed=0)
SGD = optax.sgd(RATE)
RING, ONE_PEER = jd.topology.ring(W), jd.topology.one_peer_exponential(W)
LINKS = np.eye(W) + np.roll(np.eye(W), 1, 0)
LINKS[3, 0] = LINKS[1, 6] = 1
ONE_WAY = jd.topology.from_matrix(LINKS / LINKS.sum(0), name="one way")
LAZY = jd.topology.from_matrix(0.5 * np.eye(W) + 0.5 * RING.matrix(0), name="lazy ring")


def alone(g, optimizer):
    """Where one worker goes whose gradient is always g."""
    x, m = np.ones(N), np.zeros(N)
    for _ in range(STEPS):
        if optimizer == "quasi-global":
            moved = MOMENTUM * m + g
            m = MOMENTUM * m + (1 - MOMENTUM) * moved
        else:
            m = moved = (MOMENTUM * m if optimizer == "momentum" else 0.0) + g
        x = x - RATE * moved
    return x


class Kept(NamedTuple):
    """A method; whether the mean goes its way; how far it ends from the minimizer at 1 % and 10 %."""

    algorithm: jd.Algorithm
    mean: bool
    distance: tuple[float, float]
    optimizer: str = "sgd"


EXACT = (0.0, 0.0)
INVARIANT = {
    # Undirected graphs lose a link both ways: the mean stays, and with it what a method corrects.
    "gossip, ring": Kept(jd.gossip(SGD, RING), True, (0.0276, 0.0302)),
    "event_triggered, ring": Kept(
        jd.event_triggered(SGD, RING, threshold=0.5, decay=0.97), True, (0.0276, 0.0302)
    ),
    "quasi_global_momentum, ring": Kept(
        jd.quasi_global_momentum(RATE, RING, momentum=MOMENTUM),
        True,
        (0.0276, 0.0301),
        "quasi-global",
    ),
    "decentlam, ring": Kept(
        jd.decentlam(RATE, RING, momentum=MOMENTUM), True, (0.0276, 0.0305), "momentum"
    ),
    "exact_diffusion, ring": Kept(jd.exact_diffusion(SGD, RING), True, EXACT),
    "d2, lazy ring": Kept(jd.d2(SGD, LAZY), True, EXACT),
    "extra, ring": Kept(jd.extra(SGD, RING), True, EXACT),
    "gradient_tracking, ring": Kept(jd.gradient_tracking(SGD, RING), True, EXACT),
    # Where only columns sum to one, the sender keeps what it could not send: the mean stays too.
    "push_sum, one-peer": Kept(jd.push_sum(SGD, ONE_PEER), True, (0.00688, 0.0138)),
    "gradient_tracking, one way": Kept(jd.gradient_tracking(SGD, ONE_WAY), True, EXACT),
    "push_diging, one way": Kept(
        jd.gradient_tracking(SGD, ONE_WAY, order="push_diging"), True, EXACT
    ),
    # On directed rounds with weights that are made up by the receiver it drifts, and nothing is exact.
    "gossip, one-peer": Kept(jd.gossip(SGD, ONE_PEER), False, (0.0150, 0.0349)),
    "gradient_tracking, one-peer": Kept(
        jd.gradient_tracking(SGD, ONE_PEER), False, (0.00177, 0.0324)
    ),
    # Goes on with the message before: late for the mean, and the same message once all are at rest.
    "relay, tree": Kept(jd.relay(SGD, jd.topology.tree(W)), False, EXACT),
}


def loss(x, batch, key):
    """Half the quadratic form at the distance from the worker's minimizer, and a slope."""
    r = x - batch["b"]
    return 0.5 * jnp.dot(r, jnp.dot(batch["A"], r)) + jnp.dot(batch["slope"], x), {}


def many(slope, A):
    """So many steps on the same batch."""
    batch = dict(A=A, b=DATA.b, slope=slope)
    return {name: np.broadcast_to(x, (STEPS, *x.shape)) for name, x in batch.items()}


def test_every_method_that_talks_to_neighbors_has_an_invariant_under_faults():
    assert {name.split(",")[0] for name in INVARIANT} == {*decentralized.ENTRIES, "push_diging"}


@pytest.mark.medium
@pytest.mark.parametrize("name", sample(INVARIANT, ["extra, ring"]))
@pytest.mark.parametrize("percent", [pytest.param(1, marks=pytest.mark.slow), 10])
def test_under_lost_links_a_method_keeps_its_invariant(x64, name, percent):
    kept, lost = INVARIANT[name], jd.faults.link_loss(percent / 100, seed=1)
    trainer = jd.execute(jd.faulty(kept.algorithm, lost), loss, workers=W, mesh=mesh_of(1))

    state, _ = trainer.steps(trainer.init(jnp.ones(N)), many(DATA.b, 0 * DATA.A))
    off = np.abs(trainer.readout(state) - alone(DATA.b.mean(0), kept.optimizer)).max()
    if kept.mean:
        assert off < 1e-10
    elif percent == 10:  # seldom lost, a message may happen to be none that matters
        assert off > 1e-2

    state = trainer.init(jnp.ones(N))
    for _ in range(3):
        state, _ = trainer.steps(state, many(0 * DATA.b, DATA.A))
    distance = np.linalg.norm(trainer.readout(state) - DATA.minimiser)
    expected = kept.distance[percent == 10]
    assert abs(distance - expected) < max(1e-10, 0.1 * expected)
