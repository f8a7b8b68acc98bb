"""The oracle itself: gossip and asynchronous methods obey known invariants."""

import numpy as np
import pytest
from cases import sample
from reference_setups import (
    ARGUMENTS,
    ARRIVALS,
    LR,
    NOISY,
    OPTIMIZERS,
    QUIET,
    ROUND_ROBIN,
    TREE,
    X0,
    N,
    W,
    changing_directed,
    directed,
    everyone,
    far,
    hop,
    matchings,
    ring,
    same,
)
from references import REFERENCES, Problem, adagrad, adam, momentum, quadratic, sgd

# ---------------------------------------------------------------------------------------- gossip


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_averaging_everything_after_each_step_is_local_sgd_of_period_one(optimizer):
    inner = OPTIMIZERS[optimizer][0]
    same(
        REFERENCES["gossip"](NOISY, 30, X0, inner=inner, matrix=everyone),
        REFERENCES["local_sgd"](NOISY, 30, X0, inner=inner, period=1),
    )


def test_gossip_with_everyone_is_all_reduce():
    same(
        REFERENCES["gossip"](NOISY, 30, X0, inner=sgd(LR), matrix=everyone),
        REFERENCES["all_reduce"](NOISY, 30, X0, inner=sgd(LR)),
    )


def fixed_points():
    """The fixed points of the three orders on the ring, each from one linear system.

    With M = W (x) I, A = diag(A_i): x = M (x - lr A (x - b)); y = M x, x = y - lr A (y - b);
    x = M x - lr A (x - b).
    """
    M, I = np.kron(ring(0), np.eye(N)), np.eye(W * N)  # noqa: E741
    A = np.zeros((W * N, W * N))
    for i in range(W):
        A[i * N : (i + 1) * N, i * N : (i + 1) * N] = QUIET.A[i]
    Ab = A @ QUIET.b.ravel()
    x = {
        "adapt_then_combine": np.linalg.solve(I - M @ (I - LR * A), LR * M @ Ab),
        "combine_then_adapt": np.linalg.solve(I - (I - LR * A) @ M, LR * Ab),
        "combine_while_adapt": np.linalg.solve(I - M + LR * A, LR * Ab),
    }
    points = dict(x, combine_then_adapt=M @ x["combine_then_adapt"])
    return {k: (points[k].reshape(W, N), x[k].reshape(W, N).mean(0)) for k in x}


@pytest.mark.parametrize("order", fixed_points())
def test_gossip_stops_where_a_linear_solve_predicts(order):
    trace = REFERENCES["gossip"](QUIET, 800, X0, inner=sgd(LR), matrix=ring, order=order)
    points, readout = fixed_points()[order]
    np.testing.assert_allclose(trace.points[-1], points, atol=1e-10)
    np.testing.assert_allclose(trace.readout[-1], readout, atol=1e-10)
    assert np.abs(points - QUIET.minimiser).max() > 1e-2


def test_the_three_orders_have_three_fixed_points():
    # combine_then_adapt takes its gradients where adapt_then_combine does; its x is elsewhere.
    solved = fixed_points()
    atc, cta, cwa = (
        solved[k] for k in ("adapt_then_combine", "combine_then_adapt", "combine_while_adapt")
    )
    np.testing.assert_allclose(atc[0], cta[0], atol=1e-10)
    assert np.abs(atc[0] - cwa[0]).max() > 1e-2


@pytest.mark.parametrize("name", ["quasi_global_momentum", "decentlam"])
def test_momentum_that_vanishes_at_rest_keeps_the_fixed_point_of_gossip(name):
    trace = REFERENCES[name](QUIET, 1500, X0, learning_rate=LR, matrix=ring, momentum=0.5)
    np.testing.assert_allclose(
        trace.points[-1], fixed_points()["adapt_then_combine"][0], atol=1e-10
    )
    same(
        REFERENCES[name](NOISY, 30, X0, learning_rate=LR, matrix=hop, momentum=0.0),
        REFERENCES["gossip"](NOISY, 30, X0, inner=sgd(LR), matrix=hop),
    )


def test_quasi_global_momentum_of_identical_workers_is_a_moving_average():
    # Where everyone agrees, (x - x') / lr = b m + g, so m' = b (2 - b) m + (1 - b) g.
    trace = REFERENCES["quasi_global_momentum"](
        NOISY, 30, X0, learning_rate=LR, matrix=everyone, momentum=0.6
    )
    x, m = X0, np.zeros(N)
    for t in range(30):
        g = NOISY.gradient(t, np.tile(x, (W, 1))).mean(0)
        x, m = x - LR * (0.6 * m + g), 0.6 * 1.4 * m + 0.4 * g
        np.testing.assert_allclose(trace.points[t + 1], np.tile(x, (W, 1)), atol=1e-12)


@pytest.mark.parametrize("matrix", [ring, hop])
def test_push_sum_with_a_doubly_stochastic_matrix_is_gossip(matrix):
    same(
        REFERENCES["push_sum"](NOISY, 30, X0, inner=adam(LR), matrix=matrix),
        REFERENCES["gossip"](NOISY, 30, X0, inner=adam(LR), matrix=matrix),
    )


@pytest.mark.parametrize("delay", [0, 1, 3])
def test_push_sum_loses_nothing(delay):
    trace = REFERENCES["push_sum"](
        NOISY, 40, X0, inner=sgd(LR), matrix=changing_directed, delay=delay
    )
    for t in range(40):
        g = NOISY.gradient(t, trace.points[t]).mean(0)
        np.testing.assert_allclose(trace.readout[t + 1], trace.readout[t] - LR * g, atol=1e-12)


@pytest.mark.parametrize("delay", [0, 2])
def test_push_sum_without_gradients_agrees_on_the_mean(delay):
    # One step of gradients, then none: everyone must end at the readout, on a directed graph.
    def one_step(g, k, x):
        return (-g if k == 0 else 0 * g), k + 1

    inner = sgd(LR)._replace(init=lambda x: 0, update=one_step)
    trace = REFERENCES["push_sum"](NOISY, 300, X0, inner=inner, matrix=directed, delay=delay)
    assert np.abs(trace.points[2 + delay] - trace.readout[-1]).max() > 1e-2
    np.testing.assert_allclose(trace.points[-1], np.tile(trace.readout[-1], (W, 1)), atol=1e-10)


@pytest.mark.parametrize("lag", [0, 1])
@pytest.mark.parametrize("order", ["adapt_then_combine", "combine_while_adapt"])
def test_the_tracker_has_the_mean_of_the_gradients(order, lag):
    # With mean(y) = mean(g) the mean of x takes exactly the step of the mean gradient.
    trace = REFERENCES["gradient_tracking"](
        NOISY, 40, X0, inner=sgd(LR), matrix=hop, order=order, lag=lag
    )
    for t in range(40):
        g = NOISY.gradient(t, trace.points[t]).mean(0)
        np.testing.assert_allclose(trace.readout[t + 1], trace.readout[t] - LR * g, atol=1e-12)


@pytest.mark.parametrize("lag", [0, 1])
@pytest.mark.parametrize("order", ["adapt_then_combine", "combine_while_adapt"])
def test_push_diging_with_a_doubly_stochastic_matrix_is_gradient_tracking(order, lag):
    arguments = dict(inner=adam(LR), matrix=hop, order=order, lag=lag)
    same(
        REFERENCES["push_diging"](NOISY, 30, X0, **arguments),
        REFERENCES["gradient_tracking"](NOISY, 30, X0, **arguments),
    )


EXACT = [
    ("gradient_tracking", dict(inner=sgd(LR), matrix=ring)),
    ("gradient_tracking", dict(inner=sgd(LR), matrix=ring, order="combine_while_adapt")),
    ("gradient_tracking", dict(inner=sgd(LR), matrix=hop)),
    ("exact_diffusion", dict(inner=sgd(LR), matrix=ring)),
    ("d2", dict(inner=sgd(LR), matrix=ring)),
    ("extra", dict(inner=sgd(LR), matrix=ring)),
    ("push_diging", dict(inner=sgd(0.05), matrix=ring)),
    ("push_diging", dict(inner=sgd(0.05), matrix=directed)),
    ("push_diging", dict(inner=sgd(0.05), matrix=changing_directed)),
    ("push_diging", dict(inner=sgd(0.05), matrix=directed, order="adapt_then_combine")),
    ("push_diging", dict(inner=sgd(0.05), matrix=directed, order="combine_while_adapt")),
    ("relay", dict(inner=sgd(LR), tree=TREE)),
]


@pytest.mark.essential
@pytest.mark.parametrize(("name", "arguments"), sample(EXACT, EXACT[::3]))
def test_exact_methods_reach_the_minimizer(name, arguments):
    assert far(REFERENCES[name](QUIET, 900, X0, **arguments), QUIET.minimiser) < 1e-8


def test_d2_is_exact_diffusion_with_the_matrix_itself():
    # If (I + V) / 2 = W then V = 2 W - I.
    same(
        REFERENCES["d2"](NOISY, 40, X0, inner=sgd(LR), matrix=ring),
        REFERENCES["exact_diffusion"](
            NOISY, 40, X0, inner=sgd(LR), matrix=lambda t: 2 * ring(t) - np.eye(W)
        ),
        1e-11,
    )


@pytest.mark.parametrize("name", ["exact_diffusion", "d2", "extra"])
def test_corrected_methods_move_their_mean_by_the_mean_gradient(name):
    trace = REFERENCES[name](NOISY, 40, X0, inner=sgd(LR), matrix=ring)
    for t in range(40):
        g = NOISY.gradient(t, trace.points[t]).mean(0)
        np.testing.assert_allclose(trace.readout[t + 1], trace.readout[t] - LR * g, atol=1e-11)


def test_relay_is_what_its_messages_add_up_to():
    neighbours = [np.flatnonzero(TREE[i]) for i in range(W)]
    X, inbox = np.tile(X0, (W, 1)), {}
    trace = REFERENCES["relay"](NOISY, 25, X0, inner=sgd(LR), tree=TREE)
    for t in range(25):
        np.testing.assert_allclose(trace.points[t], X, atol=1e-12)
        H = X - LR * NOISY.gradient(t, X)
        sent = {}
        for i in range(W):
            for j in neighbours[i]:
                others = [inbox.get((k, i), (0, 0)) for k in neighbours[i] if k != j]
                sent[i, j] = H[i] + sum(m for m, _ in others), 1 + sum(c for _, c in others)
        inbox = sent
        for i in range(W):
            total = H[i] + sum(inbox[j, i][0] for j in neighbours[i])
            count = 1 + sum(inbox[j, i][1] for j in neighbours[i])
            X[i] = (total + (W - count) * X0) / W


def test_choco_without_compression_is_gossip():
    same(
        REFERENCES["choco"](
            NOISY, 30, X0, inner=adam(LR), matrix=hop, compressor=lambda v: v, consensus_step=1.0
        ),
        REFERENCES["gossip"](NOISY, 30, X0, inner=adam(LR), matrix=hop),
    )
    trace = REFERENCES["choco"](NOISY, 40, X0, **ARGUMENTS["choco"])
    for t in range(40):
        g = NOISY.gradient(t, trace.points[t]).mean(0)
        np.testing.assert_allclose(trace.readout[t + 1], trace.readout[t] - LR * g, atol=1e-12)


def test_pairwise_with_everyone_active_is_gossip_on_matchings():
    same(
        REFERENCES["pairwise"](NOISY, 30, X0, inner=adam(LR), matrix=matchings),
        REFERENCES["gossip"](
            NOISY, 30, X0, inner=adam(LR), matrix=matchings, order="combine_while_adapt"
        ),
    )


# ---------------------------------------------------------------------------------- asynchronous


@pytest.mark.parametrize("delay", [0, 1, 2, 5])
def test_delayed_gradients_are_stable_below_the_known_step_and_not_above(delay):
    bowl = Problem(np.ones((1, 1, 1)), np.zeros((1, 1)), np.zeros((256, 1, 1)))
    edge = 2 * np.sin(np.pi / (2 * (2 * delay + 1)))
    below, above = (
        np.abs(
            REFERENCES["delayed"](bowl, 3000, np.ones(1), inner=sgd(c * edge), delay=delay).readout
        )
        for c in (0.98, 1.02)
    )
    assert below[-50:].max() < 1e-3
    assert above[-50:].max() > 1e3


def test_a_delay_of_zero_is_all_reduce():
    same(
        REFERENCES["delayed"](NOISY, 30, X0, inner=adam(LR), delay=0),
        REFERENCES["all_reduce"](NOISY, 30, X0, inner=adam(LR)),
    )


ONE = quadratic(1, N, seed=4, noise=0.5)


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("downpour", dict()),
        ("stale_synchronous", dict(bound=0)),
        ("delay_compensated", dict(strength=0.7)),
    ],
)
def test_a_server_with_one_worker_is_that_worker(name, arguments):
    same(
        REFERENCES[name](ONE, 30, X0, inner=adam(LR), arrivals=[[0]] * 30, **arguments),
        REFERENCES["all_reduce"](ONE, 30, X0, inner=adam(LR)),
    )


def test_without_their_terms_the_servers_are_downpour():
    plain = REFERENCES["downpour"](NOISY, 42, X0, inner=adagrad(LR), arrivals=ARRIVALS)
    for name, arguments in (
        ("delay_compensated", dict(strength=0.0)),
        ("stale_synchronous", dict(bound=1000)),
    ):
        same(
            REFERENCES[name](NOISY, 42, X0, inner=adagrad(LR), arrivals=ARRIVALS, **arguments),
            plain,
        )


def test_downpour_pushes_the_sum_of_what_it_gathered():
    trace = REFERENCES["downpour"](
        ONE, 4, X0, inner=sgd(LR), arrivals=[[0]] * 4, push_every=2, pull_every=4
    )
    g = [ONE.gradient(t, X0[None])[0] for t in range(4)]
    np.testing.assert_allclose(trace.readout[1], X0)
    np.testing.assert_allclose(trace.readout[2], X0 - LR * (g[0] + g[1]), atol=1e-14)
    np.testing.assert_allclose(trace.points[3][0], X0)
    np.testing.assert_allclose(trace.readout[4], X0 - LR * sum(g), atol=1e-14)
    np.testing.assert_allclose(trace.points[4][0], trace.readout[4])


def test_a_bound_of_zero_is_synchronous():
    # All deliver in every step: W pushes of the gradients at one point.
    arrivals = [np.roll(np.arange(W), t).tolist() for t in range(30)]
    same(
        REFERENCES["stale_synchronous"](
            NOISY, 30, X0, inner=sgd(LR / W), arrivals=arrivals, bound=0
        ),
        REFERENCES["all_reduce"](NOISY, 30, X0, inner=sgd(LR)),
    )
    # One by one: nobody pulls before the last of the round has pushed.
    trace = REFERENCES["stale_synchronous"](
        QUIET, 2 * W, X0, inner=sgd(LR), arrivals=ROUND_ROBIN, bound=0
    )
    assert all((p == X0).all() for p in trace.points[:W])
    assert (trace.points[W] == trace.readout[W]).all()
    with pytest.raises(ValueError, match="bound"):
        REFERENCES["stale_synchronous"](QUIET, 2, X0, inner=sgd(LR), arrivals=[[1], [1]], bound=0)
    REFERENCES["stale_synchronous"](QUIET, 2, X0, inner=sgd(LR), arrivals=[[1], [1]], bound=1)


def test_delay_compensation_is_the_first_order_term_of_the_outer_product():
    trace = REFERENCES["delay_compensated"](
        QUIET, 1, X0, inner=sgd(LR), arrivals=[[2, 4]], strength=0.3
    )
    g = QUIET.gradient(0, np.tile(X0, (W, 1)))
    x = X0 - LR * g[2]
    x = x - LR * (g[4] + 0.3 * g[4] ** 2 * (x - X0))
    np.testing.assert_allclose(trace.readout[1], x, atol=1e-14)
    np.testing.assert_allclose(trace.points[1][4], x, atol=1e-14)
    np.testing.assert_allclose(trace.points[1][0], X0)


def test_elastic_averaging_by_arrivals_with_one_worker_is_the_synchronous_one():
    arguments = dict(inner=momentum(LR, 0.5), period=3, attraction=0.2)
    same(
        REFERENCES["elastic_averaging_arrivals"](ONE, 30, X0, arrivals=[[0]] * 30, **arguments),
        REFERENCES["elastic_averaging"](ONE, 30, X0, **arguments),
    )
