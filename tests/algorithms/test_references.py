"""The references of gradients, optimizers, synchronous algorithms and local updates have known invariants."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from reference_setups import (
    ARGUMENTS,
    LR,
    NOISY,
    OPTIMIZERS,
    QUIET,
    X0,
    N,
    W,
    far,
    same,
    same_points,
)
from references import REFERENCES, fedprox, momentum, quadratic, scaffold, sgd

# ---------------------------------------------------------------- the problem and the inner optimizers


def test_gradient_is_the_derivative_of_the_loss_of_the_arrays():
    draw = np.random.default_rng(0)
    X = draw.normal(size=(W, N))
    batch, h = NOISY.arrays(7), 1e-6
    for i in range(W):
        r = X[i] - batch["b"][i]
        assert NOISY.loss(7, X)[i] == pytest.approx(r @ batch["A"][i] @ r / 2)
    for k in range(N):
        step = h * np.eye(N)[k]
        slope = (NOISY.loss(7, X + step) - NOISY.loss(7, X - step)) / (2 * h)
        np.testing.assert_allclose(NOISY.gradient(7, X)[:, k], slope, atol=1e-8)


def test_workers_and_steps_differ_and_no_worker_has_the_common_minimizer():
    assert np.abs(QUIET.gradient(0, np.tile(QUIET.minimiser, (W, 1))).mean(0)).max() < 1e-14
    assert np.abs(QUIET.b - QUIET.minimiser).max(1).min() > 0.1
    assert all(np.linalg.eigvalsh(A).min() > 0.49 for A in QUIET.A)
    assert np.abs(QUIET.A[0] - QUIET.A[1]).max() > 0.1
    assert np.abs(NOISY.arrays(0)["b"] - NOISY.arrays(1)["b"]).min() > 1e-4
    np.testing.assert_array_equal(QUIET.arrays(0)["b"], QUIET.arrays(1)["b"])


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_inner_optimizers_are_those_of_optax(name, x64):
    ours, theirs = OPTIMIZERS[name][0], OPTIMIZERS[name][1]()
    draw = np.random.default_rng(3)
    x = draw.normal(size=N)
    state, their_state = ours.init(x), theirs.init(jnp.asarray(x))
    for _ in range(40):
        g = draw.normal(size=N)
        u, state = ours.update(g, state, x)
        with jax.numpy_dtype_promotion("standard"):
            v, their_state = theirs.update(jnp.asarray(g), their_state, jnp.asarray(x))
        assert v.dtype == jnp.float64
        np.testing.assert_allclose(u, v, rtol=0, atol=1e-12)
        x = x + u


@pytest.mark.parametrize("name", REFERENCES)
def test_a_trace_has_an_entry_before_every_step_and_one_after_the_last(name):
    trace = REFERENCES[name](NOISY, 42, X0, **ARGUMENTS[name])
    assert len(trace.points) == len(trace.readout) == 43
    assert np.shape(trace.points) == (43, W, N)
    assert np.shape(trace.readout) == (43, N)
    assert np.isfinite(trace.points).all()
    np.testing.assert_allclose(trace.points[0], np.tile(X0, (W, 1)), atol=1e-15)
    np.testing.assert_allclose(trace.readout[0], X0, atol=1e-15)
    assert np.abs(trace.readout[-1] - X0).max() > 0.1
    same(trace, REFERENCES[name](NOISY, 42, X0, **ARGUMENTS[name]), 0)
    shorter = REFERENCES[name](NOISY, 17, X0, **ARGUMENTS[name])
    np.testing.assert_array_equal(shorter.points, trace.points[:18])
    np.testing.assert_array_equal(shorter.readout, trace.readout[:18])


# ----------------------------------------------------------------------------------- synchronous


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_sharding_an_elementwise_inner_changes_nothing(optimizer):
    inner = OPTIMIZERS[optimizer][0]
    same(
        REFERENCES["sharded_all_reduce"](NOISY, 20, X0, inner=inner),
        REFERENCES["all_reduce"](NOISY, 20, X0, inner=inner),
        1e-14,
    )


def test_all_reduce_reaches_the_minimizer():
    assert far(REFERENCES["all_reduce"](QUIET, 600, X0, inner=sgd(LR)), QUIET.minimiser) < 1e-12


def test_sign_majority_moves_every_coordinate_by_the_learning_rate():
    trace = REFERENCES["sign_majority"](NOISY, 30, X0, inner=sgd(LR))
    np.testing.assert_allclose(np.abs(np.diff(trace.readout, axis=0)), LR, atol=1e-14)
    pair = quadratic(2, 6, seed=0)
    zeros = np.zeros(6)
    tied = np.sign(pair.gradient(0, np.zeros((2, 6)))).sum(0) == 0
    assert tied.any()
    step = REFERENCES["sign_majority"](pair, 1, zeros, inner=sgd(LR)).readout[1]
    np.testing.assert_allclose(step[tied], -LR)


# --------------------------------------------------------------------------------- local updates


def test_local_sgd_with_period_one_is_all_reduce():
    same(
        REFERENCES["local_sgd"](NOISY, 30, X0, inner=sgd(LR), period=1),
        REFERENCES["all_reduce"](NOISY, 30, X0, inner=sgd(LR)),
    )


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_post_local_sgd_before_its_start_is_all_reduce(optimizer):
    inner = OPTIMIZERS[optimizer][0]
    local = REFERENCES["local_sgd"](NOISY, 30, X0, inner=inner, period=4, start=10)
    together = REFERENCES["all_reduce"](NOISY, 30, X0, inner=inner)
    np.testing.assert_allclose(local.points[:11], together.points[:11], atol=1e-12)
    assert np.abs(local.points[11] - together.points[11]).max() > 1e-3


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_the_outer_methods_without_an_effect_are_local_sgd(optimizer):
    inner, period = OPTIMIZERS[optimizer][0], 3
    local = REFERENCES["local_sgd"](NOISY, 30, X0, inner=inner, period=period)
    for name, arguments in {
        "diloco": dict(outer=sgd(1.0)),
        "streaming_diloco": dict(outer=sgd(1.0), fragments=[np.arange(N)]),
        "block_momentum": dict(momentum=0.0, block_learning_rate=1.0),
        "slow_momentum": dict(slow_learning_rate=1.0, slow_momentum=0.0, learning_rate=LR),
    }.items():
        same_points(
            REFERENCES[name](NOISY, 30, X0, inner=inner, period=period, **arguments), local, 1e-11
        )
    for outer in (None, sgd(1.0)):
        federated = REFERENCES["federated"](
            NOISY, 30, X0, inner=inner, outer=outer, local_steps=period, reset=False
        )
        same_points(federated, local, 1e-11)


def test_slow_block_and_outer_momentum_are_one_method():
    common = dict(inner=sgd(LR), period=4)
    slow = REFERENCES["slow_momentum"](
        NOISY, 40, X0, **common, slow_learning_rate=0.7, slow_momentum=0.6, learning_rate=LR
    )
    block = REFERENCES["block_momentum"](
        NOISY, 40, X0, **common, momentum=0.6, block_learning_rate=0.7
    )
    same(slow, block)
    same(slow, REFERENCES["diloco"](NOISY, 40, X0, **common, outer=momentum(0.7, 0.6)))


def test_nesterov_block_momentum_equals_diloco_under_nesterov():
    # The model that a block begins from is the same; the readouts differ by the look-ahead.
    block = REFERENCES["block_momentum"](
        NOISY, 40, X0, inner=sgd(LR), period=4, momentum=0.6, block_learning_rate=0.7, nesterov=True
    )
    diloco = REFERENCES["diloco"](
        NOISY, 40, X0, inner=sgd(LR), period=4, outer=momentum(0.7, 0.6, nesterov=True)
    )
    same_points(block, diloco)
    assert np.abs(np.subtract(block.readout, diloco.readout)).max() > 1e-2


def test_streaming_diloco_applies_each_fragment_once_in_a_period_in_turn():
    fragments = [np.array([1]), np.array([0, 2])]
    arguments = dict(inner=sgd(LR), outer=sgd(0.5), period=6, fragments=fragments)
    moved = np.diff(REFERENCES["streaming_diloco"](NOISY, 18, X0, **arguments).readout, axis=0) != 0
    assert np.flatnonzero(moved[:, 1]).tolist() == [2, 8, 14]  # steps 3, 9, 15 counted from 1
    assert np.flatnonzero(moved[:, 0]).tolist() == [5, 11, 17]
    late = REFERENCES["streaming_diloco"](NOISY, 18, X0, **arguments, delay=4)
    moved = np.diff(late.readout, axis=0) != 0
    assert np.flatnonzero(moved[:, 1]).tolist() == [8, 14]  # at step 3 nothing had been sent
    assert np.flatnonzero(moved[:, 0]).tolist() == [5, 11, 17]


def test_streaming_diloco_takes_its_difference_before_the_delay():
    z = np.array(X0)
    trace = REFERENCES["streaming_diloco"](
        NOISY,
        8,
        X0,
        inner=sgd(LR),
        outer=sgd(0.5),
        period=4,
        fragments=[np.arange(N)],
        delay=1,
        blend=0.25,
    )
    sent = trace.points[3].mean(0)  # after the local update of step 3, which stands before step 4
    local = trace.points[3] - LR * NOISY.gradient(3, trace.points[3])
    z = z - 0.5 * (z - sent)
    np.testing.assert_allclose(trace.readout[4], z, atol=1e-14)
    np.testing.assert_allclose(trace.points[4], 0.75 * z + 0.25 * local, atol=1e-14)


def test_scaffold_reaches_the_minimizer_and_federated_averaging_does_not():
    arguments = dict(inner=sgd(LR), local_steps=5)
    plain = REFERENCES["federated"](QUIET, 1500, X0, **arguments)
    corrected = REFERENCES["federated"](QUIET, 1500, X0, **arguments, correction=scaffold())
    some = [[r % W, (r + 2) % W] for r in range(400)]
    sampled = REFERENCES["federated"](
        QUIET, 2000, X0, **arguments, correction=scaffold(), cohorts=some
    )
    assert far(corrected, QUIET.minimiser) < 1e-10
    assert far(sampled, QUIET.minimiser) < 1e-8
    assert far(plain, QUIET.minimiser) > 1e-3


def test_scaffold_with_raw_gradients_is_option_two_of_the_paper():
    H, S = 4, [0, 2, 3]
    z, c, C = X0.copy(), np.zeros(N), np.zeros((W, N))
    trace = REFERENCES["federated"](
        NOISY, 24, X0, inner=sgd(LR), local_steps=H, correction=scaffold(), cohorts=[S] * 6
    )
    for r in range(6):
        X = np.tile(z, (W, 1))
        for t in range(r * H, (r + 1) * H):
            X = X - LR * (NOISY.gradient(t, X) - C + c)
        new = C - c + (z - X) / (H * LR)
        c_next = c + sum(new[i] - C[i] for i in S) / W
        z, C[S], c = X[S].mean(0), new[S], c_next
        np.testing.assert_allclose(trace.readout[(r + 1) * H], z, atol=1e-12)


def test_client_weights_and_the_proximal_term_follow_their_formulas():
    weights = np.array([1.0, 2.0, 0.5, 0.0, 3.0])
    trace = REFERENCES["federated"](
        NOISY, 1, X0, inner=sgd(LR), local_steps=1, client_weights=weights, cohorts=[[0, 1, 4]]
    )
    g = NOISY.gradient(0, np.tile(X0, (W, 1)))
    expected = X0 - LR * (g[0] + 2 * g[1] + 3 * g[4]) / 6
    np.testing.assert_allclose(trace.readout[1], expected, atol=1e-14)
    arguments = dict(inner=sgd(LR), local_steps=5)
    free = REFERENCES["federated"](QUIET, 5, X0, **arguments)
    same(free, REFERENCES["federated"](QUIET, 5, X0, **arguments, correction=fedprox(0.0)))
    held = REFERENCES["federated"](QUIET, 5, X0, **arguments, correction=fedprox(5.0))
    assert np.abs(held.points[4] - X0).max() < np.abs(free.points[4] - X0).max()


def test_elastic_averaging_conserves_what_it_exchanges():
    # With a gradient of zero the sum of the workers and the centre is an invariant; with gradients
    # it moves by the sum of the updates alone.
    trace = REFERENCES["elastic_averaging"](NOISY, 30, X0, inner=sgd(LR), period=3, attraction=0.1)
    for t in range(30):
        before = trace.points[t].sum(0) + trace.readout[t]
        after = trace.points[t + 1].sum(0) + trace.readout[t + 1]
        update = -LR * NOISY.gradient(t, trace.points[t]).sum(0)
        np.testing.assert_allclose(after - before, update, atol=1e-12)
