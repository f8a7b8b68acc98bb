"""What lines say besides losses: learning rates that are those of the optimizer, and how fast the run was."""

import dataclasses
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import runs

import jaxdist as jd
from jaxdist import audit
from jaxdist.jaxprs.jaxpr_flops import flops
from jaxdist.models import MLP, ConvNet
from jaxdist.run.config.config_file import read
from jaxdist.run.experiment import trainer_of
from jaxdist.run.metrics import throughput
from jaxdist.run.metrics.recorder import recording
from jaxdist.run.writers import Run

SCHEDULE = optax.linear_schedule(0.05, 0.01, 8)


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """The small experiment, of twelve steps."""
    file = runs.small(tmp_path_factory.mktemp("config"))
    return read(file, keywords={"steps": 12}).experiment


def rates(folder):
    """The learning rates in a run's lines."""
    return [line["learning_rate"] for line in runs.lines(folder)]


@pytest.mark.slow
@pytest.mark.essential
def test_the_rate_of_an_optimizer_is_in_every_record_however_seldom_records_are_gathered(
    tmp_path, made, standard_promotion
):
    optimizer = optax.inject_hyperparams(optax.sgd)(learning_rate=SCHEDULE)
    algorithm = jd.gossip(optimizer, jd.topology.ring(4))
    for every in (1, 5):
        variant = dataclasses.replace(made, algorithm=algorithm, report_every=every)
        jd.train(variant, tmp_path / str(every), log=lambda line: None)
    assert runs.recorded(tmp_path / "1") == runs.recorded(tmp_path / "5")
    expected = [float(SCHEDULE(step)) for step in range(12)]
    np.testing.assert_allclose(rates(tmp_path / "1"), expected, rtol=1e-6)


@pytest.mark.slow
@pytest.mark.essential
def test_a_schedule_that_is_given_by_name_is_in_every_record(tmp_path, made, standard_promotion):
    schedules = {"learning_rate": SCHEDULE, "decay": lambda count: 0.5}
    algorithm = jd.gossip(optax.sgd(SCHEDULE), jd.topology.ring(4))
    variant = dataclasses.replace(made, algorithm=algorithm, schedules=schedules, report_every=5)
    jd.train(variant, tmp_path / "run", log=lambda line: None)
    expected = [float(SCHEDULE(step)) for step in range(12)]
    np.testing.assert_allclose(rates(tmp_path / "run"), expected, rtol=1e-6)
    assert {line["decay"] for line in runs.lines(tmp_path / "run")} == {0.5}
    assert all(line["gradient_norm"] > 0 for line in runs.lines(tmp_path / "run"))
    # How fast it was stands where a report ended; of a CPU no peak is known.
    fast = [line["step"] for line in runs.lines(tmp_path / "run") if "examples_per_second" in line]
    assert fast == [5, 7, 10, 12]
    assert not any("mfu" in line for line in runs.lines(tmp_path / "run"))


def train_with_a_bad_step(folder, optimizer, bad_gradient, schedules=None):
    """Ten steps along a gradient of 1, of which the sixth is bad. The metric `x` is the model."""

    def loss(x, batch, key, step):
        gradient = jnp.where(step == 5, bad_gradient, 1.0)
        return gradient * (x - jax.lax.stop_gradient(x)), {"x": x}

    if schedules is None:
        schedules = {"learning_rate": SCHEDULE, "count": lambda count: count}
    stream = jd.data.Stream(np.zeros(2, np.float32), [[0], [1]], batch_size=1, seed=0)
    experiment = jd.Experiment(
        algorithm=jd.all_reduce(optimizer),
        task=jd.tasks.Task(init=lambda key: jnp.zeros(()), loss_fn=loss, stream=stream),
        steps=10,
        workers=2,
        writers=(),
        report_every=4,
        schedules=schedules,
    )
    jd.train(experiment, folder, verbose=False)


def assert_rates_were_applied(folder):
    applied = -np.diff([line["x"] for line in runs.lines(folder)])
    assert applied[5] == 0
    np.testing.assert_allclose(np.delete(rates(folder)[:-1], 5), np.delete(applied, 5), rtol=1e-5)


@pytest.mark.medium
@pytest.mark.parametrize("is_inside", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_the_recorded_rate_is_the_applied_one_after_a_spike(
    tmp_path, standard_promotion, is_inside
):
    guarded = partial(jd.skip_spikes, window=4)
    outside = optax.chain(guarded(optax.identity()), optax.sgd(SCHEDULE))
    train_with_a_bad_step(tmp_path, guarded(optax.sgd(SCHEDULE)) if is_inside else outside, 100.0)
    assert_rates_were_applied(tmp_path)
    assert [line["count"] for line in runs.lines(tmp_path)] == [*range(10)]


@pytest.mark.medium
def test_the_recorded_rate_is_the_applied_one_after_a_nan(tmp_path, standard_promotion):
    train_with_a_bad_step(tmp_path, optax.apply_if_finite(optax.sgd(SCHEDULE), 3), np.nan)
    assert_rates_were_applied(tmp_path)


@pytest.mark.slow
@pytest.mark.essential
def test_an_injected_rate_is_the_applied_one_after_a_nan(tmp_path, standard_promotion):
    optimizer = optax.apply_if_finite(optax.inject_hyperparams(optax.sgd)(SCHEDULE), 3)
    train_with_a_bad_step(tmp_path, optimizer, np.nan, schedules={})
    assert_rates_were_applied(tmp_path)


def test_compiling_is_in_no_rate(made):
    now = iter([100.0, 102.0, 104.0])
    meter = throughput.meter(examples=16, clock=lambda: next(now))
    # The first step has begun when it was compiled, a hundred seconds after the start.
    meter.reach(1)
    meter.reach(2)
    assert meter.measure(2, False) == {"examples_per_second": 16.0}
    assert meter.measure(3, False) == {"examples_per_second": 8.0}


def test_the_rate_in_the_records_is_that_of_the_last_seconds():
    """Reports come in pairs; the first one is late by 30 seconds, in which an evaluation is compiled."""
    times = [0.0, *(30.0 + 0.2 * n + 0.09 * (n % 2) for n in range(100))]
    meter = throughput.meter(examples=1, clock=iter(times).__next__)
    meter.reach(1)
    rates = [meter.measure(10 * n, n == 1)["examples_per_second"] for n in range(1, len(times))]
    assert rates[0] < 1
    assert rates[10:] == pytest.approx([50.0] * len(rates[10:]), rel=0.05)


def test_means_restart_after_the_first_evaluation_and_the_first_checkpoint(tmp_path):
    flags = []
    meter = throughput.Meter(lambda step: None, lambda step, first: flags.append(first) or {})
    with recording(Run(tmp_path, 0, 8), meter=meter, progress=False) as recorder:
        for step in range(1, 9):
            recorder.reach(step)
            evaluated = {"test/auc": 0.5, "consensus_distance": 0.0} if step % 2 == 0 else {}
            recorder.write(step, {"loss": 1.0, **evaluated}, 0)
            if step in (4, 6):
                recorder.sync()
    assert flags == [False, True, False, False, True, False, False, False]


def test_examples_of_all_workers_count_and_leaves_that_hold_none_do_not(made):
    trainer = trainer_of(made)
    batch = made.task.stream.batch(0)
    assert throughput.examples_in(trainer, batch) == 16
    how = jd.Execution(batch_axes={"weights": None})
    trainer = trainer_of(dataclasses.replace(made, execution=how))
    assert throughput.examples_in(trainer, {**batch, "weights": np.ones((4, 99))}) == 16


@pytest.mark.parametrize(
    "model",
    [
        pytest.param(MLP(features=(32, 10)), id="mlp"),
        pytest.param(ConvNet(features=(8,)), id="conv", marks=pytest.mark.slow),
    ],
)
def test_traced_flops_equal_those_of_the_compiled_gradient(model):
    params = model.init(jax.random.key(0), jnp.zeros((1, 8, 8, 1)))

    def loss(params, images):
        return jnp.sum(model.apply(params, images) ** 2)

    images = jnp.ones((16, 8, 8, 1))
    traced = flops(jax.make_jaxpr(jax.grad(loss))(params, images))
    compiled = audit.inspect(jax.jit(jax.grad(loss)).lower(params, images)).flops
    # A compiler may rewrite a convolution that sees one channel.
    assert traced == pytest.approx(compiled, rel=0.05)


def test_rematerialized_flops_do_not_count():
    def layer(x, w):
        return jnp.tanh(x @ w), None

    def gradient(layer):
        def loss(ws, x):
            return jax.lax.scan(layer, x, ws)[0].sum()

        return jax.make_jaxpr(jax.grad(loss))(jnp.ones((3, 8, 8)), jnp.ones((4, 8)))

    assert flops(gradient(jax.checkpoint(layer))) == flops(gradient(layer)) == 3 * 3 * 2 * 4 * 8 * 8


def test_utilization_is_of_all_workers_over_all_devices(made, monkeypatch):
    trainer, batch = trainer_of(made), made.task.stream.batch(0)
    params = made.task.init(jax.random.key(0))
    # x @ w, and x^T times its error: [4, 3] by [3].
    assert flops(throughput.traced_gradient(trainer, params, batch)) == 2 * 2 * 4 * 3
    now = iter([0.0, 2.0])
    monkeypatch.setattr(throughput, "peak_of", lambda kind: 480.0)
    with monkeypatch.context() as patch:
        patch.setattr(throughput, "meter", partial(throughput.meter, clock=lambda: next(now)))
        meter = throughput.meter_of(trainer, params, batch)
    meter.reach(1)
    # Five steps of four workers in two seconds, on four devices of 480 a second.
    utilization = meter.measure(5, False)["mfu"]
    assert utilization == pytest.approx(5 * 4 * 48 / (2 * 480 * trainer.mesh.size), rel=1e-4)


@pytest.mark.slow
@pytest.mark.essential
def test_a_trace_of_some_steps_is_kept(tmp_path, made):
    variant = dataclasses.replace(made, profile=(4, 6))
    calls, real = [], (jax.profiler.start_trace, jax.profiler.stop_trace)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(jax.profiler, "start_trace", lambda to: (calls.append("start"), real[0](to)))
        patch.setattr(jax.profiler, "stop_trace", lambda: (calls.append("stop"), real[1]()))
        jd.train(variant, tmp_path / "run", log=lambda line: None)
    assert calls == ["start", "stop"]
    assert len([*(tmp_path / "run" / "profile").rglob("*.xplane.pb")]) == 1


@pytest.mark.parametrize("profile", [3, (0, 2), (5, 4), (13, 14), (1, 2, 3)], ids=str)
def test_a_profile_of_no_steps_is_rejected(made, profile):
    with pytest.raises(jd.Refused, match="profile"):
        dataclasses.replace(made, profile=profile)


@pytest.mark.parametrize(
    "schedules", [SCHEDULE, {"a/b": SCHEDULE}, {"rate": 0.1}], ids=["bare", "slash", "number"]
)
def test_an_invalid_schedule_is_rejected(made, schedules):
    with pytest.raises(jd.Refused, match="schedules="):
        dataclasses.replace(made, schedules=schedules)


def test_an_invalid_writer_is_rejected(made):
    with pytest.raises(jd.Refused, match=r"writers=.*jd\.writers\.tensorboard\(\),"):
        dataclasses.replace(made, writers=jd.writers.tensorboard())
