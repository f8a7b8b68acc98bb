"""A run saves by the clock, before a long evaluation and before an error, and keeps its final models."""

import dataclasses
import shutil
import sys

import jax
import jax.numpy as jnp
import optax
import pytest
import runs
from cases import sample
from support.second_runs import HELD_OUT, make_experiment, make_task

import jaxdist as jd
from jaxdist.run.loop import history, save_timing
from jaxdist.run.loop.tracker import Tracker
from jaxdist.storage.stored_run import StoredRun

pytestmark = pytest.mark.usefixtures("standard_promotion")


def train(experiment, folder):
    return jd.train(experiment, folder, verbose=False)


def list_saved_steps(folder):
    return jd.checkpoint.steps(folder / "checkpoints")


def read_metrics(folder):
    names = "step", "loss", "bytes_sent", "test/error", "callback.step"
    return [[line.get(name) for name in names] for line in runs.lines(folder)]


@pytest.mark.parametrize(("processes", "most_messages"), [(1, 0), (2, 50)])
def test_a_save_is_due_after_ten_minutes_and_few_steps_wait_for_that_decision(
    processes, most_messages, monkeypatch
):
    messages = []
    monkeypatch.setattr(jax, "process_count", lambda: processes)
    monkeypatch.setattr(
        save_timing.coordinator, "broadcast_json", lambda _, x: messages.append(x) or x
    )
    step = 0
    timing = save_timing.SaveTiming(step, clock=lambda: step / 2)
    saved_steps = []
    for step in range(1, 3000):
        if timing.is_overdue(step):
            timing.note_save()
            saved_steps.append(step)
    assert saved_steps == [1200, 2400]
    assert len(messages) <= most_messages


@pytest.mark.medium
def test_a_run_saves_when_its_time_is_up(tmp_path, monkeypatch):
    monkeypatch.setattr(save_timing, "SAVE_SECONDS", 0)
    train(make_experiment(steps=3, steps_per_call=1), tmp_path)
    assert list_saved_steps(tmp_path) == [2, 3]


@pytest.mark.medium
def test_a_longer_run_keeps_the_model_with_which_it_had_finished(tmp_path):
    for steps in (6, 20):
        train(make_experiment(steps=steps), tmp_path)
    assert list_saved_steps(tmp_path) == [6, 16, 20]


@pytest.mark.medium
@pytest.mark.parametrize("failed_step", sample([8, 4, 2]))
def test_an_error_in_a_callback_costs_no_step_and_the_next_start_calls_it_again(
    failed_step, tmp_path
):
    def with_callback(function):
        return make_experiment(save_every=100, callbacks=[jd.Callback(function, every=2)])

    with pytest.raises(ZeroDivisionError):
        train(
            with_callback(lambda model, step: {"step": step + 0 / (step - failed_step)}),
            tmp_path / "cut",
        )
    assert list_saved_steps(tmp_path / "cut") == [failed_step]
    assert not StoredRun.read(tmp_path / "cut").is_finished

    for name in ("cut", "whole"):
        assert train(with_callback(lambda model, step: {"step": step}), tmp_path / name).finished
    assert read_metrics(tmp_path / "cut") == read_metrics(tmp_path / "whole")


@pytest.mark.medium
def test_an_exit_in_a_callback_costs_no_step(tmp_path):
    callbacks = [jd.Callback(lambda model, step: sys.exit(0), every=2)]
    with pytest.raises(SystemExit):
        train(make_experiment(save_every=100, callbacks=callbacks), tmp_path)
    assert list_saved_steps(tmp_path) == [2]


@pytest.mark.medium
def test_a_batch_for_which_the_loss_fails_costs_no_earlier_step(tmp_path):
    stream = jd.data.from_iterable(lambda epoch: [jnp.ones((8, 2))] * 3 + [jnp.ones((8, 3))])
    task = jd.tasks.Task(
        init=lambda key: jnp.zeros(2), loss_fn=lambda w, x: (x @ w).mean(), stream=stream
    )
    algorithm = jd.all_reduce(optax.sgd(0.1))
    experiment = jd.Experiment(algorithm=algorithm, task=task, steps=4, steps_per_call=1)
    with pytest.raises(TypeError, match="dot_general"):
        train(experiment, tmp_path)
    assert list_saved_steps(tmp_path) == [3]


@pytest.mark.slow
@pytest.mark.essential
def test_a_kill_during_a_long_evaluation_costs_no_step_and_changes_no_decision(
    tmp_path, monkeypatch
):
    def measure(w, x):
        return {"error": (w[0] - 1 + 0 * x[:, 0]) ** 2}

    task = make_task(loss_fn=lambda w, x: -w.sum())._replace(
        init=lambda key: jnp.zeros(2),
        evaluations={"test": jd.tasks.evaluation.mean(measure, HELD_OUT, better="lower")},
    )
    experiment = make_experiment(
        optax.inject_hyperparams(optax.sgd)(0.25),
        task=task,
        steps=40,
        evaluate_every=2,
        save_every=100,
        keep=jd.checkpoint.Keep(best="test/error"),
        plateau=jd.Plateau(patience=1, factor=0.5),
        stop=jd.early_stopping(patience=3),
    )
    expected = train(experiment, tmp_path / "short")
    assert (expected.step, expected.best.step) == (10, 4)

    original = Tracker._measure

    def copy_as_if_killed(tracker, state, step, names):
        if step == 6 and not (tmp_path / "killed").exists():
            tracker.wait_for_saves()
            shutil.copytree(tmp_path / "long", tmp_path / "killed")
        return original(tracker, state, step, names)

    monkeypatch.setattr(save_timing, "LONG_EVALUATION_SECONDS", -1)
    monkeypatch.setattr(Tracker, "_measure", copy_as_if_killed)
    long = train(experiment, tmp_path / "long")
    assert list_saved_steps(tmp_path / "killed")[-1] == 6
    for outcome in (long, train(experiment, tmp_path / "killed")):
        assert (outcome.step, outcome.best.step) == (10, 4)
        assert outcome.model.tolist() == expected.model.tolist()
        assert read_metrics(outcome.folder) == read_metrics(expected.folder)
        assert StoredRun.read(outcome.folder).state == "stopped early"

    train(dataclasses.replace(experiment, stop=jd.early_stopping(patience=7)), long.folder)
    assert list_saved_steps(long.folder) == [4, 10, 16, 18]


def test_a_step_below_the_newest_is_saved_only_by_a_loop_that_has_rolled_back(tmp_path):
    for step in (100, 200):
        jd.checkpoint.save(tmp_path, step, jnp.ones(1))
    with pytest.raises(jd.Refused, match="already holds step 200.* rolled_back=True"):
        jd.checkpoint.save(tmp_path, 150, jnp.zeros(1))
    assert jd.checkpoint.steps(tmp_path) == [100, 200]

    jd.checkpoint.save(tmp_path, 150, jnp.zeros(1), rolled_back=True)
    assert jd.checkpoint.steps(tmp_path) == [100, 150]
    assert (tmp_path / "200.refused-1").exists()

    (tmp_path / "150" / "about" / "metadata").unlink()
    jd.checkpoint.save(tmp_path, 120, jnp.zeros(1))  # A restore has fallen back to step 100.
    assert jd.checkpoint.latest(tmp_path) == 120


def test_an_interval_keeps_the_multiples_up_to_the_last_step_that_has_it(tmp_path, monkeypatch):
    extras = {3: {}, 4: {}, 5: {}, 8: {history.KEEP_EVERY: 4}, 12: {}}
    monkeypatch.setattr(history, "read_extras", lambda folder: extras)
    monkeypatch.setattr(StoredRun, "read", lambda folder: StoredRun(folder, {}))
    assert history.find_kept_steps(tmp_path) == {4, 8}
