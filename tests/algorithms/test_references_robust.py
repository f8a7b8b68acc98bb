"""The references of robust aggregators, attacks, averages, personal parameters and Muon give known values."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest
from numpy.testing import assert_allclose, assert_array_equal
from references import REFERENCES, Trace, adam, matrices, momentum, personal, quadratic, robust, sgd

W, N = 4, 3
X0 = np.array([2.0, -1.0, 0.5])
PROBLEM = quadratic(W, N, seed=2, noise=0.5)
MESSAGES = np.array([[0.0, 9.0], [1.0, 2.0], [3.0, 1.0], [8.0, 4.0], [100.0, -50.0]])
INNER, OUTER = adam(0.1), momentum(0.7, 0.9, nesterov=True)


def same(a, b):
    assert_allclose(a.points, b.points, rtol=0, atol=1e-12)
    assert_allclose(a.readout, b.readout, rtol=0, atol=1e-12)


def hop(t):
    return (np.eye(W) + np.roll(np.eye(W), t % (W - 1) + 1, 0)) / 2


def test_coordinatewise_aggregators_give_the_expected_values():
    assert_allclose(robust.median(MESSAGES), [3, 2])
    assert_allclose(robust.median(MESSAGES[:4]), [2, 3])
    assert_allclose(robust.trimmed_mean(MESSAGES, 1), [4, 7 / 3])
    assert_allclose(robust.trimmed_mean(MESSAGES, 0), MESSAGES.mean(0))
    assert_allclose(robust.trimmed_mean(MESSAGES[:4], 2), [2, 3])


def test_krum_takes_the_least_scores_and_the_first_of_a_tie():
    line = MESSAGES[:, :1]  # the scores with two neighbours: 10, 5, 13, 74, 17873
    assert_allclose(robust.krum(line, 1), [1])
    assert_allclose(robust.krum(line, 1, selected=3), [4 / 3])
    assert_allclose(robust.krum(line, 1, selected=9), line.mean(0))
    assert_allclose(robust.krum(line[::-1], 9), [1])
    assert_allclose(robust.krum(line, 9), [0])
    assert_allclose(robust.krum(line[3:4], 1), [8])


def test_norm_based_aggregators_give_the_expected_values():
    G = np.array([[3.0, 4.0], [0.0, 1.0], [-10.0, 0.0]])
    assert_allclose(robust.median_norm(G), [-2 / 3, 5 / 3])
    assert_allclose(robust.median_norm(np.zeros((3, 2))), 0)
    assert_allclose(robust.centered_clipping(G, 2.0, 1, np.zeros(2)), [-0.8 / 3, 2.6 / 3])
    weights = 1 / np.sqrt(
        [18, 4, 101]
    )  # from the median (0, 1); epsilon bounds the second distance
    assert_allclose(robust.geometric_median(G, 1, 2.0), weights @ G / weights.sum())
    away = MESSAGES - robust.geometric_median(MESSAGES, 500, 1e-9)
    assert_allclose((away / np.linalg.norm(away, axis=1)[:, None]).sum(0), 0, atol=1e-8)


def test_centered_clipping_remembers_its_result_within_a_run_only():
    begin_mean = robust.reducer("centered_clipping", 1.0, iterations=2)
    for _ in range(2):
        mean = begin_mean(1, 1)
        assert_allclose([mean(np.array([[5.0]]))[0] for _ in range(4)], [2, 4, 5, 5])


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("all_reduce", {}),
        ("diloco", dict(outer=OUTER, period=2)),
        ("federated", dict(outer=OUTER, local_steps=2, cohorts=[[2, 0], [1, 2, 3], [3]])),
    ],
)
def test_trimming_nothing_is_the_mean(name, arguments):
    plain = REFERENCES[name](PROBLEM, 6, X0, inner=INNER, **arguments)
    mean = robust.reducer("trimmed_mean", 0)
    same(plain, REFERENCES[name](PROBLEM, 6, X0, inner=INNER, mean=mean, **arguments))


def test_federated_clips_before_it_reduces():
    G = PROBLEM.gradient(0, np.tile(X0, (W, 1)))[:3]
    D = 0.01 * G / np.linalg.norm(G, axis=1)[:, None]
    arguments = dict(inner=sgd(1.0), local_steps=1, cohorts=[[0, 1, 2]], clip=0.01)
    for mean, expected in (None, D.mean(0)), (robust.reducer("median"), np.median(D, 0)):
        trace = REFERENCES["federated"](PROBLEM, 1, X0, mean=mean, **arguments)
        assert_allclose(trace.readout[1], X0 - expected, rtol=0, atol=1e-14)


def test_only_byzantine_workers_corrupt_their_messages():
    X = np.tile(X0, (W, 1))
    G = PROBLEM.gradient(3, X)
    centre, deviation = (G[0] + G[2]) / 2, np.abs(G[0] - G[2]) / 2
    for attack, lies in [
        (robust.sign_flip(2.0), -2 * G[[1, 3]]),
        (robust.a_little_is_enough(1.5), [centre - 1.5 * deviation] * 2),
        (robust.inner_product(0.5), [-0.5 * centre] * 2),
    ]:
        problem = robust.lying(PROBLEM, [1, 3], attack)
        assert_array_equal(problem.gradient(3, X)[[0, 2]], G[[0, 2]])
        assert_allclose(problem.gradient(3, X)[[1, 3]], lies)
        assert (problem.workers, problem.dimension) == (W, N)


def test_the_ema_matches_a_worked_example():
    trace = Trace(list(np.array([[[0.0], [2]], [[4], [6]]])), list(np.array([[4.0], [8]])))
    assert_allclose(robust.averaged(trace, 0.75), [[4], [5]])


EVERYONE = dict(clients=W, cohort=lambda r: range(W), delivers=lambda r: [True] * W)
METHODS = {
    "all_reduce": ({}, {}),
    "gossip": (dict(mixing=hop), dict(matrix=hop)),
    "diloco": (dict(outer=OUTER, period=3), dict(outer=OUTER, period=3)),
    "federated": (dict(local_steps=3, **EVERYONE), dict(local_steps=3)),
}


@pytest.mark.parametrize("name", METHODS)
def test_no_personal_parameters_give_the_base_method_and_all_give_separate_runs(name):
    reference, (arguments, plain) = getattr(personal, name), METHODS[name]
    same(
        reference(PROBLEM, 9, X0, inner=INNER, head=0, **arguments),
        REFERENCES[name](PROBLEM, 9, X0, inner=INNER, **plain),
    )
    alone = REFERENCES["local_sgd"](PROBLEM, 9, X0, inner=INNER, period=100)
    trace = reference(PROBLEM, 9, X0, inner=INNER, head=N, **arguments)
    assert_allclose(trace.points, alone.points, rtol=0, atol=1e-12)
    assert_allclose(trace.readout[-1], alone.readout[-1], rtol=0, atol=1e-12)


def test_a_head_and_its_state_follow_the_client_and_change_only_when_its_update_arrives():
    class Slopes:
        workers = 2

        def gradient(self, t, points):
            return np.array([[1.0, 1.0], [10.0, 10.0]])

    trace = personal.federated(
        Slopes(), 3, np.zeros(2), inner=momentum(1.0, 0.5), local_steps=1, head=1, clients=3,
        cohort=[[0, 1], [1, 0], [2, 0], [0, 1]].__getitem__,
        delivers=[[True, False], [True, True], [False, False]].__getitem__,
    )  # fmt: skip
    # Client 0 moves by 1, then by 10 + 0.5; client 1 loses its first round, then moves by 1.
    assert_allclose(-np.array(trace.points)[:, :, 1], [[0, 0], [0, 1], [0, 11.5], [11.5, 1]])
    assert_allclose(
        -np.array(trace.readout), [[0, 0], [1, 1 / 3], [6.5, 12.5 / 3], [6.5, 12.5 / 3]]
    )


@pytest.mark.parametrize("shape", [(2, 5), (5, 2)])
@pytest.mark.parametrize("arguments", [{}, dict(beta=0.8, ns_steps=3, weight_decay=0.1)])
def test_muon_is_that_of_optax(shape, arguments, x64, standard_promotion):
    ours, theirs = matrices.muon(0.1, **arguments), optax.contrib.muon(0.1, **arguments)
    draw = np.random.default_rng(0)
    x = draw.normal(size=shape)
    state, their_state = ours.init(x), theirs.init(jnp.asarray(x))
    for _ in range(3):
        g = draw.normal(size=shape)
        u, state = ours.update(g, state, x)
        v, their_state = theirs.update(jnp.asarray(g), their_state, jnp.asarray(x))
        assert_allclose(u, v, rtol=0, atol=1e-12)
        x = x + u


def test_blocks_have_their_shapes_optimizers_and_states():
    muon = matrices.muon(0.1, weight_decay=0.1)
    inner = matrices.by_blocks([((), sgd(1.0)), ((2, 3), muon), ((2,), momentum(1.0, 0.5))])
    g, x = np.random.default_rng(0).normal(size=(2, 9))
    _, state = inner.update(g, inner.init(x), x)
    u, _ = inner.update(g, state, x)
    G, X = g[1:7].reshape(2, 3), x[1:7].reshape(2, 3)
    U, _ = muon.update(G, muon.update(G, muon.init(X), X)[1], X)
    assert_allclose(u, [-g[0], *U.ravel(), *(-1.5 * g[7:])])
