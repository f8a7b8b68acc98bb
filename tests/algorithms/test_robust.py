"""Robust aggregators and attacks equal their references."""

import cases
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import references
from cases import sample
from references import robust
from trajectories import batch, mesh_of, problem, trajectory

import jaxdist as jd

AGGREGATORS = {
    "krum": (1,),
    "centered_clipping": (0.7, 2),
    "median": (),
    "trimmed_mean": (1,),
    "geometric_median": (3, 0.01),
    "median_norm": (),
}
ATTACKS = {"a_little_is_enough": 1.5, "sign_flip": 3.0, "inner_product": 0.5}
EACH_AGGREGATOR = pytest.mark.parametrize("aggregator", sample([*AGGREGATORS], ["krum"]))
SGD, REFERENCE = optax.sgd(0.1, momentum=0.5), references.momentum(0.1, 0.5)


def both(aggregator, **more):
    return getattr(jd.robust, aggregator)(*AGGREGATORS[aggregator], **more), robust.reducer(
        aggregator, *AGGREGATORS[aggregator], **more
    )


def readouts(algorithm, workers=6, *, devices=3, steps=9, **options):
    data = problem(workers)
    return trajectory(algorithm, data, devices=devices, steps=steps, parts=(2, 3), **options)[1]


def assert_follows(algorithm, reference, *, data=None, devices=3, **given):
    expected = references.REFERENCES[reference](
        data or problem(6), 9, np.ones(5), inner=REFERENCE, **given
    )
    np.testing.assert_allclose(
        readouts(algorithm, devices=devices), expected.readout, rtol=0, atol=1e-10
    )


@EACH_AGGREGATOR
@pytest.mark.parametrize("devices", sample([1, 3, 6], [3]))
def test_all_reduce_with_an_aggregator_equals_its_recursion(x64, aggregator, devices):
    ours, theirs = both(aggregator)
    assert_follows(jd.all_reduce(SGD, reducer=ours), "all_reduce", mean=theirs, devices=devices)


@pytest.mark.medium
@pytest.mark.parametrize("workers", [1, 7, 33])
def test_the_median_of_any_number_of_workers_is_that_of_numpy(workers):
    algorithm = jd.all_reduce(optax.sgd(1.0), reducer=jd.robust.median())
    trainer = jd.execute(algorithm, lambda x, g, key: (x @ g, {}), workers=workers, mesh=mesh_of(1))
    messages = np.random.default_rng(0).normal(size=(workers, 500)).astype(np.float32)
    state, _ = trainer.step(trainer.init(jnp.zeros(500)), messages)
    np.testing.assert_array_equal(trainer.readout(state), -np.median(messages, axis=0))


@pytest.mark.medium
def test_multi_krum_averages_the_best_messages(x64):
    ours, theirs = both("krum", selected=3)
    assert_follows(jd.all_reduce(SGD, reducer=ours), "all_reduce", mean=theirs)


@pytest.mark.essential
@pytest.mark.medium
@pytest.mark.parametrize("aggregator", sample([*AGGREGATORS], ["centered_clipping"]))
def test_diloco_with_an_aggregator_equals_its_recursion(x64, aggregator):
    ours, theirs = both(aggregator)
    algorithm = jd.diloco(SGD, optax.sgd(0.7), period=2, reducer=ours)
    assert_follows(algorithm, "diloco", outer=references.sgd(0.7), period=2, mean=theirs)


@pytest.mark.medium
@pytest.mark.parametrize("aggregator", sample([None, *AGGREGATORS], [None, "median"]))
def test_only_the_clipped_clients_of_a_round_count(x64, aggregator):
    ours, theirs = both(aggregator) if aggregator else (None, None)
    drawn = jd.cohort(6, 6, 0, clients_per_round=5)
    cohorts = [np.flatnonzero(drawn.delivers(r)).tolist() for r in range(5)]
    algorithm = jd.federated(SGD, local_steps=2, clients_per_round=5, clip=0.6, reducer=ours)
    assert_follows(algorithm, "federated", local_steps=2, cohorts=cohorts, clip=0.6, mean=theirs)


@pytest.mark.medium
@EACH_AGGREGATOR
def test_absent_workers_do_not_count(x64, aggregator):
    ours, theirs = both(aggregator)
    algorithm = jd.faulty(jd.all_reduce(SGD, reducer=ours), jd.faults.workers_lost([2]))

    def of_present(workers, size):
        mean = theirs(workers - 1, size)
        return lambda G: mean(np.delete(G, 2, 0))

    assert_follows(algorithm, "all_reduce", mean=of_present)


@pytest.mark.medium
@pytest.mark.parametrize("aggregator", AGGREGATORS)
def test_a_message_that_is_huge_or_not_finite_corrupts_nothing(aggregator):
    algorithm = jd.all_reduce(optax.sgd(1.0), reducer=both(aggregator)[0])
    trainer = jd.execute(algorithm, lambda x, g, key: (x @ g, {}), workers=6, mesh=mesh_of(2))
    for lie in (np.nan, np.inf, -np.inf, 3e38, -1e18):
        messages = np.full((6, 3), 0.2, np.float32)
        messages[0, 1] = lie
        state, _ = trainer.step(trainer.init(jnp.zeros(3)), messages)
        np.testing.assert_allclose(trainer.readout(state), -0.2, atol=0.3)


@pytest.mark.slow
@pytest.mark.parametrize("aggregator", AGGREGATORS)
def test_aggregators_pass_the_conformance_checks(aggregator):
    algorithm = jd.all_reduce(SGD, reducer=both(aggregator)[0])
    data = problem(8)
    trainer = jd.execute(algorithm, cases.loss, workers=8)
    given = cases.start(parts=(2, 3), dtype=jnp.bfloat16), batch(data, 0, np.float32)
    jd.testing.laws.declared_bytes(trainer, *given, steps=2)
    bits = [
        readouts(algorithm, 8, devices=d, dtype=np.float32, reproducible=True) for d in (1, 4, 8)
    ]
    np.testing.assert_array_equal(bits[1:], bits[:-1])


@pytest.mark.medium
def test_no_device_holds_the_messages_of_all():
    algorithm = jd.all_reduce(optax.sgd(0.1), reducer=jd.robust.median())
    trainer = jd.execute(algorithm, lambda x, g, key: (x @ g, {}), workers=8)
    text = trainer.lower(jnp.zeros(8000), np.zeros((8, 8000), np.float32)).as_text()
    inside = text[text.index("sdy.manual_computation") :].split("\n", 1)[1]
    assert "8x1000xf32" in inside
    assert "8x8000xf32" not in inside[: inside.index("sdy.return")]


@pytest.mark.medium
def test_the_center_of_clipping_survives_a_resize():
    algorithm = jd.all_reduce(SGD, reducer=jd.robust.centered_clipping(0.1))
    six, four = (jd.execute(algorithm, cases.loss, workers=n, mesh=mesh_of(2)) for n in (6, 4))
    state, _ = six.step(six.init(cases.start()), batch(problem(6), 0, np.float32))
    assert np.abs(state.shared.residual).max() > 0
    np.testing.assert_array_equal(
        jd.resize(state, six, four).state.shared.residual, state.shared.residual
    )


@pytest.mark.parametrize("attack", sample([*ATTACKS], ["a_little_is_enough"]))
def test_byzantine_workers_under_gossip_equal_their_recursion(x64, attack):
    ours, theirs = (getattr(module, attack)(ATTACKS[attack]) for module in (jd.attacks, robust))
    ring = jd.topology.ring(6)
    lying = robust.lying(problem(6), [1, 4], theirs)
    algorithm = jd.byzantine(jd.gossip(SGD, ring), [1, 4], ours)
    assert_follows(algorithm, "gossip", data=lying, matrix=cases.over(ring))


@pytest.mark.medium
def test_each_byzantine_worker_draws_other_noise_at_each_step():
    algorithm = jd.byzantine(jd.local_sgd(optax.sgd(1.0), period=9), 2, jd.attacks.gaussian(3.0))
    trainer = jd.execute(algorithm, lambda x, _, key: (0 * x.sum(), {}), workers=4, mesh=mesh_of(2))
    state = trainer.init(jnp.zeros(4000))
    for _ in range(4):
        state, _ = trainer.step(state, np.zeros(4, np.float32))
    points = np.asarray(trainer.gradient_at(state))
    np.testing.assert_allclose(points.std(1), [6, 6, 0, 0], rtol=0.05)
    assert abs(np.corrcoef(points[:2])[0, 1]) < 0.06


@pytest.mark.slow
def test_omniscient_byzantine_workers_pass_the_conformance_checks():
    method = jd.all_reduce(optax.sgd(0.1), reducer=jd.robust.centered_clipping(1.0))
    algorithm = jd.byzantine(method, [0], jd.attacks.a_little_is_enough())
    trainer = jd.execute(algorithm, cases.loss, workers=8)
    jd.testing.laws.declared_bytes(
        trainer, cases.start(), batch(problem(8), 0, np.float32), steps=2
    )


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (
            lambda: jd.all_reduce(SGD, reducer=jd.robust.trimmed_mean(2)),
            "at least 5 workers, and there are 4",
        ),
        (
            lambda: jd.all_reduce(SGD, compressor=jd.robust.median()),
            r"write reducer=jd.robust.median\(\)",
        ),
        (lambda: jd.all_reduce(SGD, reducer=jd.robust.median), "write either"),
        (lambda: jd.robust.centered_clipping(0), "radius=0"),
        (lambda: jd.federated(SGD, local_steps=1, clip=-1), "clip=-1"),
        (
            lambda: jd.federated(
                SGD, local_steps=1, reducer=jd.robust.median(), client_weights=[1] * 4
            ),
            "with client_weights",
        ),
        (
            lambda: jd.federated(
                SGD, local_steps=1, reducer=jd.robust.krum(1), clients_per_round=3
            ),
            "at least 4 clients in a round",
        ),
        (lambda: jd.robust.clipped(0.0), r"^clip=0.0: expected a finite number above 0"),
        (
            lambda: jd.robust.centered_clipping(0.0, 1),
            r"^radius=0.0: expected a finite number above 0",
        ),
        (
            lambda: jd.robust.geometric_median(4, epsilon=0.0),
            r"^epsilon=0.0: expected a finite number above 0",
        ),
        (lambda: jd.byzantine(jd.all_reduce(SGD), [4], jd.attacks.sign_flip()), "names worker 4"),
        (lambda: jd.byzantine(jd.all_reduce(SGD), [0], jd.attacks.sign_flip), "is not an attack"),
        (
            lambda: jd.byzantine(jd.all_reduce(SGD), 0.25, jd.attacks.sign_flip()),
            "indices of the Byzantine workers",
        ),
    ],
)
def test_invalid_settings_are_rejected(make, words):
    with pytest.raises(jd.Refused, match=words):
        jd.execute(make(), cases.loss, workers=4).init(cases.start())
