"""After each ending, all readers of a run folder agree on its state."""

import contextlib
import json
import runpy
import shutil
import signal
from pathlib import Path

import pytest
from support.second_runs import killed_at_first_save, make_experiment

import jaxdist as jd
from jaxdist.cli import main
from jaxdist.run.loop.tracker import Tracker
from jaxdist.storage import file_lock
from jaxdist.storage.stored_run import StoredRun

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("standard_promotion")]

CONFIG = """
import pathlib, numpy as np, optax, jaxdist as jd

class Ones:
    workers = 1
    def batch(self, step):
        if step == 6 and pathlib.Path("failed").exists():
            raise KeyError("a bad example")
        return np.full((1, 2), np.inf if step == 6 and pathlib.Path("diverged").exists() else 1, np.float32)

def experiment(*, seed: int = 0):
    valid = jd.tasks.evaluation.mean(lambda w, x: {"error": w + x}, np.zeros(2, np.float32), better="lower")
    task = jd.tasks.Task(
        init=lambda key: np.zeros((), np.float32), loss_fn=lambda w, x: -(w * x).mean(), stream=Ones(),
        evaluations={"valid": valid},
    )
    return jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(1.0)), task=task, steps=8, workers=1, seed=seed, save_every=4,
        evaluate_every=2, writers=(), stop=STOP,
    )
"""
STARTS = {
    "script": lambda: jd.train(runpy.run_path("config.py")["experiment"](), "runs/seed=0"),
    "command": lambda: main.main(["train", "config.py", "--workdir", "runs/seed=0"]),
    "sweep": lambda: main.main(["sweep", "config.py", "--seeds", "2", "--workdir", "runs"]),
}


class Killed(BaseException):
    pass


@pytest.mark.parametrize(
    "state", ["finished", "stopped early", "interrupted", "failed", "diverged"]
)
@pytest.mark.parametrize(
    "start", ["script", *(pytest.param(x, marks=pytest.mark.slow) for x in ("command", "sweep"))]
)
def test_all_readers_agree(start, state, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    stop = 'jd.early_stopping("valid/error", patience=1)' if state == "stopped early" else "None"
    Path("config.py").write_text(CONFIG.replace("STOP", stop))
    Path(state).touch()
    save = Tracker.save

    def die_before_last_save(tracker, arrays, step):
        if step == 8 and Path("interrupted").exists():
            raise Killed
        save(tracker, arrays, step)

    monkeypatch.setattr(Tracker, "save", die_before_last_save)
    with contextlib.suppress(Killed, KeyError, FloatingPointError):
        STARTS[start]()

    def show(*words):
        capsys.readouterr()
        assert main.main([*words, "runs/seed=0"]) == 0
        return capsys.readouterr().out

    is_complete = state in ("finished", "stopped early")
    status = json.loads(show("status", "--json"))
    assert status["state"] == state
    assert is_complete or status["phase"] != "done"
    assert state in show("status")
    assert state in show("watch")
    (row,) = jd.load_results("runs/seed=0").itertuples()
    assert (row.state, row.finished, row.diverged) == (state, is_complete, state == "diverged")
    notes = jd.compare("runs/seed=0", verbose=False).notes
    assert [state in note for note in notes] == ([] if is_complete else [True])
    with contextlib.nullcontext() if is_complete else pytest.raises(jd.Refused, match=state):
        jd.load_model("runs/seed=0")

    Path(state).unlink()
    STARTS[start]()
    assert ("resuming" in capsys.readouterr().out) != is_complete
    assert StoredRun.read(Path("runs/seed=0")).state == (state if is_complete else "finished")


@pytest.mark.slow
def test_more_patience_reopens_a_run_before_its_next_checkpoint(tmp_path):
    def train(patience):
        stop = jd.early_stopping("test/error", patience=patience, min_delta=100)
        jd.train(make_experiment(stop=stop, steps=40), tmp_path)

    train(1)
    assert StoredRun.read(tmp_path).state == "stopped early"
    with killed_at_first_save(has_saved=False):
        train(5)
    stored = StoredRun.read(tmp_path)
    assert (stored.state, stored.saved_step, stored.logged_step) == ("interrupted", 8, 12)
    with file_lock.hold_lock(tmp_path / "lock", folder=tmp_path):
        assert StoredRun.read(tmp_path).state == "running"


def test_a_run_stays_finished_without_its_checkpoints_but_its_metrics_do_not_finish_it(tmp_path):
    with killed_at_first_save(has_saved=False):
        jd.train(make_experiment(steps=4), tmp_path)
    stored = StoredRun.read(tmp_path)
    assert (stored.state, stored.logged_step) == ("interrupted", 4)
    jd.train(make_experiment(steps=4), tmp_path)
    shutil.rmtree(tmp_path / "checkpoints")
    assert StoredRun.read(tmp_path).state == "finished"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1])
@pytest.mark.parametrize(
    "start", ["script", *(pytest.param(x, marks=pytest.mark.slow) for x in ("command", "sweep"))]
)
def test_the_own_handler_gets_a_signal_once_the_run_is_saved(start, number, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("config.py").write_text(CONFIG.replace("STOP", "None"))
    saved_steps = []
    with signal_after_a_step(number, monkeypatch) as handlers:
        handlers.append(lambda: saved_steps.append(jd.checkpoint.steps("runs/seed=0/checkpoints")))
        result = STARTS[start]()
    assert result == 75 or not result.finished
    assert StoredRun.read(Path("runs/seed=0")).state == "interrupted"
    assert len(saved_steps) == 1
    assert 0 < saved_steps[0][-1] < 8


def test_the_handler_of_a_script_with_a_sweep_runs_after_the_save(tmp_path, monkeypatch):
    saved_steps = []
    with signal_after_a_step(signal.SIGTERM, monkeypatch) as handlers:
        handlers.append(
            lambda: saved_steps.append(jd.checkpoint.steps(tmp_path / "seed=0/checkpoints"))
        )
        result = jd.sweep(lambda seed=0: make_experiment(seed=seed), tmp_path, seeds=1)
    assert not result.finished
    assert len(saved_steps) == 1
    assert 0 < saved_steps[0][-1] < 8


@contextlib.contextmanager
def signal_after_a_step(number, monkeypatch):
    """Yields the list of functions that the script's own handler calls."""
    reach = Tracker.reach
    handlers = []

    def reach_and_signal(tracker, step, **options):
        reach(tracker, step, **options)
        signal.raise_signal(number)

    monkeypatch.setattr(Tracker, "reach", reach_and_signal)
    previous = signal.signal(number, lambda *_: [handle() for handle in handlers])
    try:
        yield handlers
    finally:
        signal.signal(number, previous)
