"""Runs that end in an unusual way lose no record, and say what has happened."""

import contextlib
import re
from dataclasses import replace

import pytest
import runs

import jaxdist as jd
from jaxdist.run.config import config_file
from jaxdist.run.entry import train_config
from jaxdist.run.loop import tracker
from jaxdist.run.loop.hooks import HookResult

pytestmark = pytest.mark.medium


@pytest.fixture
def experiment(tmp_path):
    return config_file.read(runs.small(tmp_path)).experiment


class BreakingStream:
    def __init__(self, stream, step):
        self.stream, self.step, self.workers = stream, step, stream.workers

    def batch(self, step):
        if step >= self.step:
            raise KeyError("no such example")
        return self.stream.batch(step)


def test_a_loader_s_error_says_if_the_step_before_it_could_not_be_saved(
    experiment, tmp_path, monkeypatch
):
    def fail(self, state, step):
        raise OSError("the disk is gone")

    monkeypatch.setattr(tracker.Tracker, "save", fail)
    task = experiment.task._replace(stream=BreakingStream(experiment.task.stream, 5))
    with pytest.raises(KeyError, match="no such example") as raised:
        jd.train(replace(experiment, task=task, steps=6, steps_per_call=1), tmp_path / "run")
    assert "Step 5 could not be saved: the disk is gone" in raised.value.__notes__


class SkippingHook:
    """Catches up from step 1 to step 19, as a site does that is late."""

    phase = "exchange"
    skips_steps = True
    bytes_metric = None

    def __init__(self, run):
        pass

    def running(self, run):
        return contextlib.nullcontext()

    def on_start(self, state, step, stop):
        return HookResult(state, step)

    def is_due(self, step):
        return step == 1

    def after_step(self, state, step, stop):
        state = state._replace(step=state.step + 18)
        return HookResult(state, 19, evaluation={"test/accuracy": 0.25})

    def checkpoint_extra(self, step):
        return {}


def test_the_evaluation_of_a_skipped_step_is_recorded(experiment, tmp_path, monkeypatch):
    monkeypatch.setattr(train_config, "CallbackHook", SkippingHook)
    callbacks = [jd.Callback(print, every=100)]
    jd.train(replace(experiment, steps=20, steps_per_call=1, callbacks=callbacks), tmp_path / "run")
    records = runs.lines(tmp_path / "run")
    assert [record["step"] for record in records] == [1, 19, 20]
    assert records[1]["test/accuracy"] == 0.25


def test_a_run_that_must_resume_does_not_start_over(experiment, tmp_path):
    with pytest.raises(jd.Refused, match=re.escape(f"{tmp_path / 'run'} has no checkpoint")):
        jd.train(experiment, tmp_path / "run", resume="must")
