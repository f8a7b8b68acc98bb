"""`jd.averaged`: the EMA of any method equals its recursion, and changes nothing of the training."""

import cases
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import references
from references import robust
from trajectories import batch, mesh_of, problem, trajectory

import jaxdist as jd

SGD = optax.sgd(0.1)


@cases.by_default([cases.FIRST_OF_FAMILIES[0], cases.FIRST_OF_FAMILIES[2]], cases.FIRST)
def test_the_ema_of_every_method_equals_its_recursion(x64, name, label):
    case, data = cases.case(name, label), problem(6)
    algorithm = jd.averaged(case.make(6), decay=0.8)
    points, readouts, trainer = trajectory(algorithm, data, devices=3, steps=9, parts=case.parts)
    reference = references.REFERENCES[case.recursion or name](
        data, 9, np.ones(5), **case.reference(6)
    )
    is_shared = trainer.abstract_state(cases.start(parts=case.parts)).local.average is None
    expected = robust.averaged(reference, 0.8)
    np.testing.assert_allclose(points, reference.points, rtol=0, atol=1e-10)
    np.testing.assert_allclose(readouts, expected, rtol=0, atol=1e-10)
    if name in ("all_reduce", "diloco", "gossip", "local_sgd"):
        assert is_shared == (name in ("all_reduce", "diloco"))


def test_the_ema_of_bfloat16_does_not_stall_and_is_what_workers_are_evaluated_at():
    algorithm = jd.averaged(jd.all_reduce(optax.sgd(0.5)), decay=0.999)
    trainer = jd.execute(algorithm, lambda x, _, key: ((x - 2) ** 2, {}), workers=2)
    state, _ = trainer.steps(
        trainer.init(jnp.ones((), jnp.bfloat16)), np.zeros((1000, 2), np.float32)
    )
    assert trainer.readout(state).dtype == jnp.bfloat16
    assert float(trainer.readout(state)) == pytest.approx(2 - 0.999**1000, abs=0.01)
    assert trainer.evaluated_at(state).tolist() == [float(trainer.readout(state))] * 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        lambda n: jd.downpour(SGD, clock=jd.clock.constant(n)),
        lambda n: jd.gossip(SGD, jd.topology.ring(n)),
    ],
    ids=["shared", "local"],
)
def test_a_resize_keeps_the_ema_and_trains_on_from_the_method_s_own_parameters(x64, make):
    def resized(around):
        six, four = (
            jd.execute(around(make(n)), cases.loss, workers=n, mesh=mesh_of(2)) for n in (6, 4)
        )
        state = six.init(cases.start())
        for t in range(3):
            state, _ = six.step(state, batch(problem(6), t, np.float64))
        before, state = six.readout(state), jd.resize(state, six, four).state
        np.testing.assert_allclose(four.readout(state), before, atol=1e-12)
        return four.gradient_at(state)

    averaged = resized(lambda method: jd.averaged(method, decay=0.9))
    np.testing.assert_allclose(averaged, resized(lambda method: method), atol=1e-12)


@pytest.mark.medium
def test_the_ema_of_an_absent_worker_does_not_count(x64):
    method, data = jd.averaged(jd.local_sgd(SGD, period=2), decay=0.7), problem(4)
    three = references.Problem(data.A[:3], data.b[:3], data.e[:, :3])
    faulty = jd.faulty(method, jd.faults.workers_lost([3]))
    left, right = (trajectory(*x, devices=1, steps=5)[1] for x in ((faulty, data), (method, three)))
    np.testing.assert_allclose(left, right, atol=1e-12)


@pytest.mark.slow
def test_a_run_exports_the_ema(tmp_path):
    def trained(around):
        task = jd.tasks.digits(2)
        made = jd.Experiment(
            algorithm=around(jd.all_reduce(SGD)), task=task, steps=1, workers=2, writers=()
        )
        return task, jd.train(made, tmp_path / str(id(around)), log=lambda line: None).params

    arounds = (lambda x: x), (lambda x: jd.averaged(x, decay=0.75))
    (task, last), (_, ema) = map(trained, arounds)
    expected = jax.tree.map(lambda a, b: 0.75 * a + 0.25 * b, task.init(jax.random.key(0)), last)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-6), ema, expected)


@pytest.mark.slow
def test_an_ema_passes_the_conformance_checks():
    report = jd.testing.check(
        jd.averaged(jd.diloco(SGD, optax.sgd(0.7), period=2), decay=0.5), workers=4
    )
    assert report


@pytest.mark.parametrize(
    ("algorithm", "decay"),
    [
        (SGD, 0.9),
        (jd.all_reduce(SGD), 1),
    ],
)
def test_errors_name_the_ema(algorithm, decay):
    with pytest.raises(jd.Refused, match="the EMA .* write jd"):
        jd.averaged(algorithm, decay=decay)


@pytest.mark.medium
@pytest.mark.parametrize("average", [False, True])
def test_state_that_begins_infinite_is_read_without_an_ema(average):
    def loss(model, x, key):
        return model["w"] * x, {"high": jnp.maximum(model["high"], x)}

    algorithm = jd.averaged(jd.all_reduce(SGD), decay=0.5)
    trainer = jd.execute(algorithm, loss, workers=2, mutable="high", average_mutable=average)
    state = trainer.init({"w": jnp.zeros(()), "high": jnp.array([-jnp.inf, 0.0, jnp.inf])})
    for _ in range(2):
        state, _ = trainer.step(state, jnp.full(2, 4.0))
    np.testing.assert_array_equal(trainer.readout(state)["high"], [4.0, 3.0, np.inf])
    np.testing.assert_array_equal(trainer.evaluated_at(state)["high"][1], [4.0, 3.0, np.inf])


@pytest.mark.medium
@pytest.mark.filterwarnings("error::jaxdist.ResultWarning")
def test_a_run_warns_if_its_ema_cannot_leave_the_initial_weights(tmp_path):
    def train(decay):
        task = jd.tasks.Task(
            init=lambda key: np.ones((), np.float32),
            loss_fn=lambda weight, batch, key: ((weight * batch).mean(), {}),
            stream=jd.data.from_iterable([np.ones(1, np.float32)] * 4, workers=1),
        )
        algorithm = jd.averaged(jd.all_reduce(optax.sgd(0.1)), decay=decay)
        experiment = jd.Experiment(algorithm=algorithm, task=task, steps=4, workers=1, writers=())
        jd.train(experiment, tmp_path, verbose=False)

    with pytest.raises(jd.ResultWarning, match=r"still 66% .* 50 steps, or write decay=0.286505$"):
        train(0.9)
    train(0.286505)
