"""Which checkpoints stay, and that none goes before a newer one is on disk and verified."""

import dataclasses

import jax.numpy as jnp
import pytest
import runs
from hypothesis import given
from hypothesis import strategies as st

import jaxdist as jd
from jaxdist.checkpoint import checkpoint, retention, step_folders
from jaxdist.errors import NoRoom
from jaxdist.run.config.config_file import read
from jaxdist.storage import manifest, paths

Keep = jd.checkpoint.Keep
STATE = {"w": jnp.ones(3)}


@pytest.mark.slow
@given(
    steps=st.lists(st.integers(1, 60), unique=True, min_size=1).map(sorted),
    newest=st.integers(1, 4),
    every=st.none() | st.integers(1, 20),
    scores=st.dictionaries(st.integers(1, 60), st.floats(-9, 9)),
    better=st.sampled_from(["higher", "lower"]),
)
@pytest.mark.essential
def test_only_the_newest_periodic_and_best_steps_are_kept(steps, newest, every, scores, better):
    keep = Keep(newest=newest, every=every, best="test/x")
    stay = retention.select_steps(keep, steps, scores=scores, better=better)
    known = [scores[s] for s in steps if s in scores]
    top = {"higher": max, "lower": min}[better](known, default=None)
    best = [s for s in steps if s in scores and scores[s] == top][-1:]
    expected = {*steps[-newest:], *best, *(s for s in steps if every and s % every == 0)}
    assert stay == expected


@pytest.mark.parametrize("place", ["disk", "url"])
def test_a_step_is_deleted_only_when_a_newer_one_is_verified(tmp_path, monkeypatch, place):
    folder = tmp_path / "saves" if place == "disk" else paths.folder("memory://retention/saves")
    asked = []

    def keep(steps):
        # Whoever asks has the newest one with its manifest.
        asked.append(steps)
        assert not manifest.find_fault(folder / str(steps[-1]))
        return {steps[-1], 2}

    for step in (1, 2, 3):
        checkpoint.write(folder, step, checkpoint.prepare_state(STATE), keep=keep)
    assert step_folders.steps(folder) == [2, 3]
    assert asked == [[1], [1, 2], [2, 3]]

    def full(path, listed):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(manifest, "write", full)
    with pytest.raises(NoRoom):
        checkpoint.write(folder, 4, checkpoint.prepare_state(STATE), keep=keep)
    assert step_folders.steps(folder) == [2, 3]
    assert len(asked) == 3


def test_the_step_that_is_saved_is_always_kept(tmp_path):
    checkpoint.write(tmp_path, 1, checkpoint.prepare_state(STATE), keep=lambda steps: [])
    assert step_folders.steps(tmp_path) == [1]


@pytest.mark.parametrize(("better", "best"), [("higher", 30), ("lower", 40)])
def test_of_steps_with_equal_scores_the_newest_is_kept_as_the_best(better, best):
    scores = {10: 0.9, 20: 0.1, 30: 0.9, 40: 0.1, 50: 0.5}
    keep = Keep(newest=1, best="test/x")
    assert retention.select_steps(keep, [*scores], scores=scores, better=better) == {best, 50}


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """The small experiment, whose accuracy is best at its end and first at its worst."""
    file = runs.small(tmp_path_factory.mktemp("config"))
    made = read(file, keywords={"steps": 24}).experiment
    return dataclasses.replace(made, evaluate_every=4, save_every=4)


@pytest.mark.slow
@pytest.mark.parametrize(
    "metrics", [pytest.param("whole", marks=pytest.mark.essential), "missing", "damaged"]
)
def test_a_run_keeps_its_best_across_a_restart(tmp_path, made, metrics):
    """By a metric that falls and rises again: the distance from a step, which no run knows."""
    values = {4: 5.0, 8: 1.0, 12: 4.0, 16: 3.0, 20: 2.0, 24: 6.0}
    calls = []

    def compute(sums):
        calls.append(0)
        return {"x": values[4 * ((len(calls) + 4) // 5)]}  # of the readout and of four workers

    of = made.task.evaluations["test"]._replace(compute=compute, better={"x": "lower"})
    task = made.task._replace(evaluations={"test": of})
    made = dataclasses.replace(made, task=task, keep=Keep(newest=1, every=12, best="test/x"))

    class Failing:
        workers = made.workers

        def batch(self, step):
            if step == 17:
                raise KeyError("mine")
            return task.stream.batch(step)

    cut = dataclasses.replace(made, task=task._replace(stream=Failing()))
    saves = tmp_path / "run" / "checkpoints"
    with pytest.raises(KeyError):
        jd.train(cut, tmp_path / "run", log=lambda line: None)
    assert step_folders.steps(saves) == [8, 12, 16]
    file = tmp_path / "run" / "metrics.jsonl"
    if metrics == "missing":
        file.unlink()
    if metrics == "damaged":  # so that step 8 would be no longer the best
        file.write_text(file.read_text().replace('"test/x": 1.0', '"test/x": 9.0'))
    with pytest.warns(jd.ResultWarning, match="changed after step 16: the code of the stream"):
        jd.train(made, tmp_path / "run", resume="force", log=lambda line: None)
    written = [line["test/x"] for line in runs.lines(tmp_path / "run") if "test/x" in line]
    assert written[-2:] == [2.0, 6.0]
    assert metrics != "whole" or written == [*values.values()]
    assert step_folders.steps(saves) == [8, 12, 24]


@pytest.mark.parametrize(
    ("keep", "message"),
    [
        (2, r"keep=2: expected a jd\.checkpoint\.Keep"),
        (Keep(newest=0), "keep.newest=0"),
        (Keep(every=0), "keep.every=0"),
        (Keep(best="test/loss"), r"keep.best='test/loss': .*NAME/METRIC"),
        (Keep(best="accuracy"), "keep.best='accuracy'"),
    ],
    ids=str,
)
def test_invalid_retention_settings_are_rejected(made, keep, message):
    ends = made.task.evaluations["test"]._replace(better={"accuracy": "higher"})
    task = made.task._replace(evaluations={"test": ends})
    with pytest.raises(jd.Refused, match=message):
        dataclasses.replace(made, task=task, keep=keep)
