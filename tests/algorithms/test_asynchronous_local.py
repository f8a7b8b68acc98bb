"""Local steps without a barrier: the order of events, the published times, and what it equals."""

import itertools

import cases
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from references import events
from trajectories import mesh_of, problem, trajectory

import jaxdist as jd
from jaxdist.algorithms.asynchronous import merging, server_updates

INNER, OUTER = optax.sgd(0.1, momentum=0.5), optax.sgd(0.7, momentum=0.9, nesterov=True)
TOY = jd.clock.speeds([1 / 0.58, 1 / 0.75, 1 / 1.51, 1 / 3.33])  # of arXiv:2401.09135


def loss(x, target, key):
    return (x - target) ** 2, {}


def run(algorithm, steps, *, workers=4):
    """The last state and the metrics of all steps, with the index of each worker as its target."""
    trainer = jd.execute(algorithm, loss, workers=workers, mesh=mesh_of(1))
    targets = jnp.tile(jnp.arange(float(workers)), (steps, 1))
    state, metrics = trainer.steps(trainer.init(jnp.zeros(())), targets)
    return state, jax.device_get(metrics)


OPTIMIZERS = [
    dict(local_steps=(3, 1, 2, 2, 1), buffer=buffer, wait=wait, grace=grace)
    for buffer in (1, 2, 5)
    for wait, grace in ((False, 0.0), (True, 0.0), (True, 0.5), (True, 4.0))
]


@pytest.mark.medium
@pytest.mark.parametrize("index", cases.sample(range(len(OPTIMIZERS)), [5, 6]))
def test_ticks_are_those_of_a_simulation_of_events_also_with_ties(index):
    optimizers = OPTIMIZERS[index]
    table = np.random.default_rng(index).choice([0.25, 0.5, 1.0, 3.0], (5, 64))
    clock = jd.clock.Clock(5, "table", lambda k, start: jnp.asarray(table)[jnp.arange(5), k % 64])

    def lasts(i, k):
        return table[i, k % 64]

    def tick(progress, _):
        happened, progress = server_updates.advance(
            server_updates.Settings(clock, **optimizers), progress, None
        )
        return progress, (happened, progress.book.times.now)

    ours, seconds = jax.device_get(jax.lax.scan(tick, server_updates.start(clock), length=300)[1])
    theirs = events.ticks(
        events.events(lasts, 5, **optimizers),
        lasts,
        wait=optimizers["wait"],
        grace=optimizers["grace"],
    )
    for t, expected in enumerate(itertools.islice(theirs, 300)):
        assert seconds[t] == expected[-1].time
        assert {*np.flatnonzero(ours.active[t])} == {event.worker for event in expected}
        turns = [event for event in expected if event.delivers]
        assert ours.turns[t] == len(turns)
        for turn, event in enumerate(turns):
            assert (ours.turn[t, event.worker], ours.steps[t, turn]) == (turn, event.outer)
            assert ours.staleness[t, event.worker] == event.staleness
            assert {*np.flatnonzero(ours.begins[t] == turn)} == {*event.begin}


@pytest.mark.medium
def test_the_toy_of_the_paper_has_its_printed_times():
    _, metrics = run(
        jd.asynchronous_local(INNER, optax.sgd(0.1), clock=TOY, local_steps=20, grace=0.5), 4000
    )
    steps = np.searchsorted(20 * metrics["deliveries"], [800, 2400, 4000, 8000])
    assert metrics["simulated_seconds"][steps].round(2) == pytest.approx(
        [209.0, 603.8, 999.0, 1998.6]
    )


@pytest.mark.slow
def test_a_quorum_of_all_is_diloco_at_the_pace_of_the_slowest(x64):
    algorithm = jd.asynchronous_local(INNER, OUTER, clock=TOY, local_steps=20, buffer=4, wait=True)
    state, metrics = run(algorithm, 200)
    rounds = metrics["outer_steps"][-1]
    seconds = metrics["simulated_seconds"][np.searchsorted(metrics["outer_steps"], [1, 2, 3])]
    assert seconds == pytest.approx([66.6, 133.2, 199.8])
    assert metrics["staleness"][-1, 1:].sum() == 0
    diloco, _ = run(jd.diloco(INNER, OUTER, period=20), 20 * rounds)
    np.testing.assert_allclose(state.shared.params, diloco.shared.params, rtol=1e-12)


@pytest.mark.slow
def test_single_steps_of_plain_sgd_are_downpour(x64):
    clock = jd.clock.lognormal(4, sigma=0.7, seed=0)
    local = jd.asynchronous_local(optax.sgd(0.1), optax.sgd(1.0), clock=clock, local_steps=1)
    runs = [
        trajectory(algorithm, problem(4), devices=2, steps=12)[0]
        for algorithm in (local, jd.downpour(optax.sgd(0.1), clock=clock))
    ]
    np.testing.assert_allclose(*runs, rtol=0, atol=1e-12)


@pytest.mark.medium
@pytest.mark.parametrize("grace", cases.sample([0.0, 0.5], [0.0]))
def test_a_quorum_waits_for_no_absent_worker_and_readmits_it(grace):
    clock = jd.clock.speeds([1.0, 1.0, 2.0, 0.25])
    algorithm = jd.asynchronous_local(
        optax.sgd(0.1), optax.sgd(1.0), clock=clock, local_steps=2, buffer=4, wait=True, grace=grace
    )
    # One leaves while all wait for it, and one while it waits.
    state, metrics = run(
        jd.faulty(algorithm, jd.faults.workers_lost([2, 3], start=4, stop=20)), 200
    )
    assert np.isfinite(metrics["loss"]).all()
    assert metrics["outer_steps"][19] >= 7
    assert state.shared.params == pytest.approx(1.5, abs=1e-3)


def test_a_delayed_momentum_of_one_update_is_nesterovs(x64):
    optimizers = jd.delayed_nesterov(0.7, 0.9, every=1), OUTER
    states = [optimizer.init(jnp.zeros(3)) for optimizer in optimizers]
    for d in np.random.default_rng(0).normal(size=(4, 3)):
        updates, states = zip(
            *map(
                lambda optimizer, state, d=d: optimizer.update(d, state),
                optimizers,
                states,
                strict=True,
            ),
            strict=True,
        )
        np.testing.assert_allclose(*updates, rtol=1e-12)


@pytest.mark.parametrize(
    ("vectors", "weights", "expected"),
    [
        ([[1, 0], [0, 1]], [4, 1], [0.970, 0.243]),
        ([[1, 2], [-1, -2]], [1, 1], [0, 0]),
        ([[0, 0]], [0], [0, 0]),
    ],
)
def test_directions_are_merged_and_embeddings_averaged(vectors, weights, expected):
    sums = merging.init_sums({"embedding": jnp.zeros(2), "kernel": jnp.zeros(2)}, "directions")
    for d, weight in zip(jnp.float32(vectors), jnp.float32(weights), strict=True):
        sums = merging.add_delta(sums, {"embedding": d, "kernel": d}, weight, "directions")
    merged = merging.merge_deltas(sums, "directions")
    np.testing.assert_allclose(merged["kernel"], expected, atol=5e-4)
    np.testing.assert_allclose(merged["embedding"], np.dot(weights, vectors) / max(sum(weights), 1))


def test_steps_follow_speeds():
    assert jd.steps_by_speed(20, TOY) == [20, 15, 7, 3]
    assert jax.jit(lambda: jd.steps_by_speed(20, TOY)[1])() == 15


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (dict(buffer=5, wait=True), "write buffer=4 or less"),
        (dict(buffer=5, grace=1), "write buffer=4 or less"),
        (dict(local_steps=[1, 2]), "local_steps has 2 numbers and the clock is for 4"),
        (dict(local_steps=[1, 2, 0, 1]), "local_steps=0"),
        (dict(grace=-1), "write grace=0.5"),
        (dict(weight=0.5), r"weight\(staleness\)"),
        (dict(merge="median"), "mean, directions"),
    ],
)
def test_arguments_that_cannot_work_are_rejected(options, words):
    with pytest.raises(jd.Refused, match=words):
        jd.asynchronous_local(INNER, OUTER, **{"clock": TOY, "local_steps": 2, **options})
