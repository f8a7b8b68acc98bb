"""A run that has learned enough ends, is finished, and ends at the same step however often it was started."""

import dataclasses

import pytest
import runs
from hypothesis import given
from hypothesis import strategies as st

import jaxdist as jd
from jaxdist import checkpoint
from jaxdist.run.config.config_file import read
from jaxdist.run.loop.history import read_evaluations


@given(
    values=st.lists(st.floats(-9, 9), min_size=1, max_size=12),
    patience=st.integers(1, 4),
    better=st.sampled_from(["higher", "lower"]),
)
def test_training_stops_patience_evaluations_after_the_best(values, patience, better):
    stop = jd.early_stopping("test/x", patience=patience)
    lines = [{"step": n, "test/x": value} for n, value in enumerate(values)]
    best = values.index({"higher": max, "lower": min}[better](values))
    assert stop(lines, lambda name: better) == (len(values) - 1 - best >= patience)


def test_less_than_min_delta_is_no_better():
    stop = jd.early_stopping("test/x", patience=2, min_delta=0.5)
    lines = [{"step": n, "test/x": value} for n, value in enumerate([3.0, 2.8, 2.6])]
    assert stop(lines, lambda name: "lower")
    assert not stop([*lines, {"step": 3, "test/x": 2.4}], lambda name: "lower")


def test_evaluations_without_the_metric_do_not_count():
    stop = jd.early_stopping("test/x", patience=2)
    lines = [{"step": 1, "test/x": 1.0}, *({"step": n, "other/x": 0.0} for n in range(2, 9))]
    assert not stop(lines, lambda name: "higher")


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """The small experiment, which stops at step 20."""
    file = runs.small(tmp_path_factory.mktemp("config"))
    made = read(file, keywords={"steps": 40}).experiment

    def criterion(lines, better):
        assert better("test/accuracy") == "higher"
        return [line["step"] for line in lines] == [5, 10, 15, 20]

    return dataclasses.replace(made, evaluate_every=5, stop=criterion)


@pytest.mark.medium
def test_a_resumed_run_knows_the_evaluations_and_no_metrics_of_the_loss(tmp_path, made):
    seen = []

    def criterion(lines, better):
        seen.append([*lines])
        return len(lines) == 3

    def loss_fn(*given):
        loss, _ = made.task.loss_fn(*given)
        return loss, {"head/loss": loss}

    task = made.task._replace(loss_fn=loss_fn)
    variant = dataclasses.replace(made, task=task, stop=criterion)
    jd.train(variant, tmp_path, log=lambda line: None)
    assert "head/loss" in runs.lines(tmp_path)[-1]
    assert read_evaluations(variant, tmp_path, 15) == seen[-1]


@pytest.mark.slow
def test_an_early_stopped_run_is_finished_and_stays_so(tmp_path, made):
    messages = []
    outcome = jd.train(made, tmp_path / "run", log=messages.append)
    assert (outcome.step, outcome.finished) == (20, True)
    assert checkpoint.steps(tmp_path / "run" / "checkpoints")[-1] == 20
    assert runs.lines(tmp_path / "run")[-1]["step"] == 20
    messages.clear()
    assert jd.train(made, tmp_path / "run", log=messages.append) == outcome
    assert "already complete: step 20 of 40" in messages[0]


@pytest.mark.slow
def test_a_run_that_resumes_ends_at_the_same_step(tmp_path, made):
    class Failing:
        workers = made.workers

        def batch(self, step):
            if step == 17:
                raise KeyError("mine")
            return made.task.stream.batch(step)

    cut = dataclasses.replace(made, task=made.task._replace(stream=Failing()))
    with pytest.raises(KeyError):
        jd.train(cut, tmp_path / "run", log=lambda line: None)
    with pytest.warns(jd.ResultWarning, match="the code of the stream"):
        outcome = jd.train(made, tmp_path / "run", resume="force", log=lambda line: None)
    assert (outcome.step, outcome.finished) == (20, True)


def test_a_metric_that_no_evaluation_has_is_rejected_before_anything_runs(made):
    for name in ("test/loss", "other/accuracy", "accuracy"):
        of = made.task.evaluations["test"]._replace(better={"accuracy": "higher"})
        task = made.task._replace(evaluations={"test": of})
        with pytest.raises(jd.Refused, match=f"early_stopping.'{name}'.: expected a metric"):
            dataclasses.replace(made, task=task, stop=jd.early_stopping(name, patience=2))
    with pytest.raises(jd.Refused, match="patience=0"):
        jd.early_stopping("test/accuracy", patience=0)
