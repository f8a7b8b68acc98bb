"""Simulated seconds of synchronous methods are those of a discrete-event simulation with messages."""

import math

import cases
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support import discrete_event

import jaxdist as jd
from jaxdist.algorithms.features import timed
from jaxdist.simulation import network
from jaxdist.simulation.network import PRESETS, Network
from jaxdist.testing import laws

LINK = Network("slow", latency_seconds=0.25, bytes_per_second=80.0, source="20 bytes: 0.25 s")
PARAMS = np.ones(5, np.float32)  # 20 bytes
SGD = optax.sgd(0.1)


def loss(x, batch, key):
    return jnp.sum((x - batch) ** 2), {}


def simulated(algorithm, clock, link, steps, *, devices=1):
    """metrics["simulated_seconds"] of every step, and the last state."""
    mesh = jax.sharding.Mesh(np.array(jax.devices()[:devices]), ("worker",))
    trainer = jd.execute(algorithm, loss, workers=clock.size, mesh=mesh, clock=clock, network=link)
    state = trainer.init(PARAMS)
    batches = jnp.ones((steps, clock.size, 5), jnp.float32)
    state, metrics = trainer.steps(state, batches)
    return np.asarray(metrics["simulated_seconds"]), state


def everyone(met):
    def partners(workers):
        alone, all_others = [[]] * workers, [list(range(workers))] * workers
        return lambda step: all_others if met(step) else alone

    return partners


def listening(topology, ahead=0):
    def partners(step):
        # An exchange begins when both ends are there: one's own messages have to leave as well.
        return [[*others, i] for i, others in enumerate(topology.neighbors(step + ahead))]

    return lambda workers: partners


RING, ONE_PEER = jd.topology.ring(6), jd.topology.one_peer_exponential(6)
STAR = jd.topology.star(6)
MATCHING = jd.topology.random_matching(6, 3, seed=0)


def gossip_cost(topology):
    def cost(step, worker):
        heard = topology.neighbors(step)
        degree = max(len(heard[worker]), sum(worker in others for others in heard))
        return network.neighbor_exchange(LINK, 20, degree)

    return cost


ALL_REDUCE = network.all_reduce(LINK, 20, 6)
METHODS = {
    "all_reduce": (jd.all_reduce(SGD), everyone(lambda t: True), lambda t, w: ALL_REDUCE, False),
    "local_sgd": (
        jd.local_sgd(SGD, period=4, start=3),
        everyone(lambda t: t < 3 or (t + 1) % 4 == 0),
        lambda t, w: ALL_REDUCE * (t < 3 or (t + 1) % 4 == 0),
        False,
    ),
    "diloco": (
        jd.diloco(SGD, SGD, period=5),
        everyone(lambda t: (t + 1) % 5 == 0),
        lambda t, w: ALL_REDUCE * ((t + 1) % 5 == 0),
        False,
    ),
    "ring": (jd.gossip(SGD, RING), listening(RING), gossip_cost(RING), False),
    "star": (jd.gossip(SGD, STAR), listening(STAR), gossip_cost(STAR), False),
    "one_peer": (jd.gossip(SGD, ONE_PEER), listening(ONE_PEER), gossip_cost(ONE_PEER), False),
    "matching": (jd.gossip(SGD, MATCHING), listening(MATCHING), gossip_cost(MATCHING), False),
    "ahead": (
        jd.gossip(SGD, ONE_PEER, order="combine_then_adapt"),
        listening(ONE_PEER, 1),
        gossip_cost(ONE_PEER),
        False,
    ),
    "overlapping": (
        jd.gossip(SGD, RING, order="combine_while_adapt"),
        listening(RING),
        gossip_cost(RING),
        True,
    ),
}
TABLE = np.random.default_rng(0).integers(1, 40, (7, 6)) / 8


def table_clock(table):
    rows, workers = table.shape
    index = jnp.arange(workers, dtype=jnp.int32)

    def seconds(count, start):
        return jnp.asarray(table, start.dtype)[count % rows, index]

    return jd.clock.Clock(workers, "table", seconds)


def of_table(table):
    return lambda worker, number, start: float(table[number % len(table)][worker])


def ends(algorithm, clock, link, steps):
    """When every worker is through with every step, [steps, W], without training anything."""
    zero = jnp.zeros(())
    start = timed.Elapsed(zero, jnp.zeros(clock.size), zero, zero, zero)

    def advance(before, step):
        after = timed.advance(algorithm, clock, link, PARAMS, step, before)
        return after, after.now + after.lag

    return jax.lax.scan(advance, start, jnp.arange(steps, dtype=jnp.int32))[1]


@pytest.mark.parametrize("name", METHODS)
@pytest.mark.parametrize(
    "link", [pytest.param(None, id="free", marks=pytest.mark.slow), pytest.param(LINK, id="slow")]
)
def test_seconds_are_those_of_the_discrete_event_simulation(x64, name, link):
    algorithm, partners, cost, early = METHODS[name]
    got = ends(algorithm, table_clock(TABLE), link, 17)
    want = discrete_event.finishes(
        of_table(TABLE),
        partners(6),
        cost if link else lambda step, worker: 0.0,
        workers=6,
        steps=17,
        early=early,
    )
    np.testing.assert_allclose(got, want, rtol=1e-12)


@pytest.mark.medium
@pytest.mark.parametrize("name", cases.sample(["local_sgd", "one_peer"], ["one_peer"]))
def test_a_run_reports_simulated_seconds(name):
    algorithm, clock = METHODS[name][0], table_clock(TABLE)
    seconds, state = simulated(algorithm, clock, LINK, 9, devices=2)
    every = ends(algorithm, clock, LINK, 9)
    np.testing.assert_allclose(seconds, every.max(1), rtol=1e-6)
    # What is shared has the last step of everybody, for whoever resumes it.
    now, lag, *_ = state.shared.elapsed
    np.testing.assert_allclose(now + lag, every[-1], rtol=1e-6)


ROUNDS = {
    "ring": jd.topology.ring(4),
    "path": jd.topology.path(4),
    "one_peer": jd.topology.one_peer_exponential(4),
}


@pytest.mark.parametrize("name", cases.sample(ROUNDS, ["path", "one_peer"]))
@pytest.mark.parametrize("order", ["combine_while_adapt", "adapt_then_combine"])
def test_gossip_waits_for_its_neighbors_and_nobody_else(name, order):
    topology = ROUNDS[name]
    algorithm = jd.gossip(SGD, topology, order=order)
    run = jax.jit(lambda table: ends(algorithm, table_clock(table), None, 8))

    @settings(max_examples=25)
    @given(st.lists(st.sampled_from([1, 2, 8, 24, 800]), min_size=12, max_size=12))
    def invariant(eighths):
        table = np.asarray(eighths, np.float32).reshape(3, 4) / 8
        want = discrete_event.finishes(
            of_table(table),
            topology.neighbors,
            lambda t, w: 0.0,
            workers=4,
            steps=8,
            early=order == "combine_while_adapt",
        )
        # Eighths of a second are exact.
        assert run(table).tolist() == want

    invariant()


@pytest.mark.slow
@pytest.mark.essential
def test_stragglers_hold_up_all_reduce_more_than_neighbors_or_local_steps():
    clock = jd.clock.lognormal(8, sigma=1.0, seed=0)
    together = ends(jd.all_reduce(SGD), clock, None, 32)[-1].max()
    around = ends(jd.gossip(SGD, jd.topology.ring(8)), clock, None, 32)[-1].max()
    apart = ends(jd.local_sgd(SGD, period=8), clock, None, 32)[-1].max()
    assert max(around, apart) < together
    in_turn = jd.clock.periodic_straggler(8, factor=10.0, every=8)
    # Somebody is slow at every step; everybody is slow once in eight steps.
    assert ends(jd.all_reduce(SGD), in_turn, None, 32)[-1].max() == 32 * 10
    assert ends(jd.local_sgd(SGD, period=8), in_turn, None, 32)[-1].max() == 4 * (7 + 10)
    # In turn, and by chance in the order of the ring: what is late is handed on for ever.
    assert ends(jd.gossip(SGD, jd.topology.ring(8)), in_turn, None, 32)[-1].max() == 32 * 10


def test_a_worker_that_stops_forever_stops_those_who_wait_for_it():
    clock = jd.clock.failures(jd.clock.constant(4), [(0, 2.5, math.inf)])
    every = ends(jd.all_reduce(SGD), clock, None, 6)
    assert every.max(1).tolist() == [1.0, 2.0, *[math.inf] * 4]
    every = ends(jd.gossip(SGD, jd.topology.path(4)), clock, None, 4)
    stopped = [[0] * 4, [0] * 4, [1, 1, 0, 0], [1, 1, 1, 0]]
    assert np.isinf(every).tolist() == [[bool(x) for x in row] for row in stopped]
    assert every[3, 3] == 4.0


@pytest.mark.slow
def test_a_clock_changes_neither_results_nor_messages():
    algorithm, clock = METHODS["ring"][0], jd.clock.lognormal(6, sigma=1.0, seed=0)
    mesh = jax.sharding.Mesh(np.array(jax.devices()[:3]), ("worker",))
    batch = {"A": np.tile(np.eye(5, dtype=np.float32), (6, 1, 1))}
    batch["b"] = np.arange(30, dtype=np.float32).reshape(6, 5)
    points, sent, seconds = [], [], []
    for options in ({}, {"clock": clock, "network": PRESETS["ethernet_1g"]}):
        trainer = jd.execute(algorithm, cases.loss, workers=6, mesh=mesh, **options)
        state = trainer.init(PARAMS)
        lowered = trainer.compiled.lower(state, batch)
        sent.append(jd.audit.bytes_by_branch(jd.audit.collectives(lowered)))
        for _ in range(5):
            state, metrics = trainer.step(state, batch)
        points.append(np.asarray(trainer.gradient_at(state)))
        seconds.append(metrics.get("simulated_seconds"))
        laws.one_compile(trainer, steps=5)
    np.testing.assert_array_equal(*points)
    assert sent[0] == sent[1]
    assert seconds[0] is None
    assert seconds[1] > 5


@pytest.mark.medium
def test_more_bandwidth_and_less_latency_take_less_time():
    clock, algorithm = jd.clock.constant(6), jd.all_reduce(SGD)
    links = [PRESETS["home_uplink"], PRESETS["ethernet_1g"], PRESETS["nvlink4"], None]
    last = [ends(algorithm, clock, link, 3)[-1].max() for link in links]
    assert last == sorted(last, reverse=True)
    assert last[0] > last[1]
    assert last[-1] == 3.0


def test_mistakes_are_rejected_with_a_suggested_fix():
    clock, algorithm = jd.clock.constant(4), jd.all_reduce(SGD)
    with pytest.raises(ValueError, match=r"clock for 2 workers, or workers=4"):
        jd.execute(algorithm, loss, workers=2, clock=clock)
    with pytest.raises(ValueError, match=r"write clock=jd\.clock\.constant"):
        jd.execute(algorithm, loss, workers=4, network=LINK)
    with pytest.raises(ValueError, match=r"clock=3 is not a clock"):
        jd.execute(algorithm, loss, workers=4, clock=3)
    with pytest.raises(ValueError, match=r"network='ethernet_10g' is not a network"):
        jd.timed(algorithm, clock, "ethernet_10g")
    with pytest.raises(ValueError, match=r"synchronization=jd\.waiting\.everyone"):
        jd.timed(algorithm._replace(synchronization=None), clock)
    with pytest.raises(ValueError, match=r"bytes_per_step="):
        jd.timed(algorithm._replace(bytes_per_step=None), clock, LINK)


def test_payloads_that_are_gathered_take_longer_with_more_workers():
    link = jd.network.Network("slow", 0.0, 1e6, "assumed")

    def seconds(compressor, workers):
        algorithm = jd.all_reduce(optax.sgd(0.1), compressor=compressor)
        return algorithm.synchronization.exchange(0, workers).seconds(link, 1e6)[0]

    gathered, summed = jd.compress.top_k(0.1), None
    assert [seconds(gathered, workers) for workers in (2, 8)] == [1.0, 7.0]
    assert [seconds(summed, workers) for workers in (2, 8)] == [1.0, 1.75]
    for reducer in (jd.compress.error_feedback(gathered), jd.compress.dct_top_k(4)):
        assert seconds(reducer, 8) == 7.0


@pytest.mark.medium
def test_the_seconds_of_a_step_are_compute_waiting_and_exchange():
    """All wait for the slowest worker, and then exchange."""
    clock = jd.clock.speeds([1.0, 1.0, 1.0, 0.5])
    trainer = jd.execute(jd.all_reduce(SGD), loss, workers=4, clock=clock, network=LINK)
    _, metrics = trainer.step(trainer.init(PARAMS), jnp.ones((4, 5), jnp.float32))
    assert metrics["waiting_seconds"] == 0.75  # three workers wait for 1 s
    compute = (1 + 1 + 1 + 2) / 4
    parts = compute + metrics["waiting_seconds"] + metrics["exchange_seconds"]
    assert parts == pytest.approx(metrics["simulated_seconds"])
    assert metrics["exchange_seconds"] > 0.25  # at least the latency
