"""What workers say of their steps, gathered once in a while: the same lines as at every step."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import runs
from cases import sample
from support.alternating_workers import every_other
from support.compilations import compilations

import jaxdist as jd
from jaxdist.cli import main
from jaxdist.run.metrics import packed_metrics, worker_metrics


def loss(params, batch, key):
    # A name that is also ours.
    aux = {"largest": batch.max(), "each": batch, "active": batch.min()}
    return jnp.mean((batch - params) ** 2), aux


def trained(algorithm, batches, **named):
    trainer = jd.execute(
        algorithm, loss, workers=8, metrics="workers", finite=True, seed=0, **named
    )
    state, steps = trainer.init(jnp.zeros(3)), {}
    for t, batch in enumerate(batches):
        state, steps[t + 1] = trainer.step(state, batch)
    return trainer, steps


def records(calls, trainer, params, *, capacity):
    for packed in packed_metrics.pack(calls, trainer.mesh, capacity=capacity):
        yield from worker_metrics.step_records(packed, trainer, params)


def drawn(steps):
    return np.random.default_rng(0).normal(size=(steps, 8, 3)).astype(np.float32)


@pytest.mark.medium
@pytest.mark.parametrize("capacity", sample([5, 8], [5]))
@pytest.mark.parametrize("devices", sample([1, 2, 8], [2]))
def test_records_are_the_means_that_a_step_reports(devices, capacity):
    mesh = jax.sharding.Mesh(np.array(jax.devices()[:devices]), ("worker",))
    clock = jd.clock.speeds([1.0] * 7 + [0.5])
    for algorithm, timed in (
        (jd.local_sgd(optax.sgd(0.1), period=3), {"clock": clock}),
        (every_other(), {}),
    ):
        trainer, steps = trained(algorithm, drawn(5), mesh=mesh, **timed)
        lines = dict(records(steps, trainer, jnp.zeros(3), capacity=capacity))
        assert list(lines) == [1, 2, 3, 4, 5]
        whole = jd.execute(algorithm, loss, workers=8, mesh=mesh, seed=0, **timed)
        state = whole.init(jnp.zeros(3))
        for t, batch in enumerate(drawn(5)):
            state, expected = whole.step(state, batch)
            expected = {name: float(x) for name, x in expected.items() if x.ndim == 0}
            assert lines[t + 1] == pytest.approx(expected, rel=1e-6)
            assert ("simulated_seconds" in expected) == bool(timed)


def test_the_records_before_a_value_that_is_not_finite_are_given_and_it_is_named():
    batches = drawn(4)
    batches[2, 5, 1] = np.inf
    trainer, steps = trained(jd.local_sgd(optax.sgd(0.1), period=100), batches)
    lines = records(steps, trainer, {"w": jnp.zeros(3)}, capacity=4)
    assert [next(lines)[0], next(lines)[0]] == [1, 2]
    with pytest.raises(FloatingPointError, match="step 3: worker 5 .* in its loss"):
        next(lines)


def test_an_unknown_metrics_option_is_rejected():
    with pytest.raises(ValueError, match="metrics='worker': expected \"mean\""):
        jd.execute(jd.all_reduce(optax.sgd(0.1)), loss, workers=8, metrics="worker")


def test_no_metrics_give_no_record():
    trainer, _ = trained(every_other(), drawn(1))
    assert list(records({}, trainer, jnp.zeros(3), capacity=4)) == []


@pytest.mark.parametrize("place", [lambda x: x, jax.device_get], ids=["devices", "host"])
def test_integers_are_recorded_exactly(place):
    """A float32 would hold 2^24 + 1 as 2^24."""

    def tokens(params, batch, key):
        return jnp.sum(params**2), {"tokens": batch, "below": -batch}

    trainer = jd.execute(
        jd.all_reduce(optax.sgd(0.1)), tokens, workers=4, metrics="workers", finite=True
    )
    count = np.int32([2**24 + 1, 2**24 + 1, 2**31 - 1, 0])
    _, metrics = trainer.step(trainer.init(jnp.zeros(3)), count)
    metrics = place({**metrics, "rounds": jnp.asarray(2**24 + 1)})
    ((_, line),) = records({1: metrics}, trainer, jnp.zeros(3), capacity=1)
    assert line["tokens"] == -line["below"] == np.float64(count).mean()
    assert line["rounds"] == 2**24 + 1


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.optimized
def test_a_run_records_the_same_however_seldom_it_gathers(tmp_path):
    recorded = {}
    for every in (1, 7, 1000):
        config, folder = tmp_path / f"{every}.py", tmp_path / f"run{every}"
        options = f"save_every=20, report_every={every}"
        config.write_text(runs.SMALL.replace("save_every=7", options))
        assert main.main(["train", str(config), "--workdir", str(folder)]) == 0
        recorded[every] = runs.recorded(folder)
    assert [dict(line)["step"] for line in recorded[1]] == list(range(1, 41))
    assert recorded[1] == recorded[7] == recorded[1000]


@pytest.mark.medium
@pytest.mark.parametrize("calls_per_program", [2, 32])
def test_any_number_of_steps_is_packed_by_the_same_programs(calls_per_program, monkeypatch):
    monkeypatch.setattr(packed_metrics, "MAX_CALLS_PER_PROGRAM", calls_per_program)
    trainer, steps = trained(jd.local_sgd(optax.sgd(0.1), period=3), drawn(5))
    on_host = list(records(jax.device_get(steps), trainer, jnp.zeros(3), capacity=6))
    for count in (1, 3, 5):
        some = {step: steps[step] for step in range(1, count + 1)}
        with compilations() as compiled:
            lines = list(records(some, trainer, jnp.zeros(3), capacity=6))
        assert (not compiled) == (count > 1)
        assert lines == on_host[:count]
