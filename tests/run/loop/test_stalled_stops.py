"""A request to stop saves the finished steps while a batch or an evaluation is late, and the run resumes."""

import os
import signal
import subprocess
import sys
import threading
from unittest import mock

import numpy as np
import optax
import pytest
import runs

import jaxdist as jd
from jaxdist.run.loop.tracker import Tracker
from jaxdist.storage.stored_run import StoredRun

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("standard_promotion")]


class Stall:
    """Sends SIGTERM from inside a source of data, which then hangs until the test releases it."""

    def __init__(self):
        self.released = threading.Event()

    def hang(self):
        if not self.released.is_set():
            threading.Timer(0.5, os.kill, (os.getpid(), signal.SIGTERM)).start()
            assert self.released.wait(60), "the run has waited for its data"


@pytest.fixture
def stall(monkeypatch):
    monkeypatch.setattr("jaxdist.processes.interruption.GRACE_SECONDS", 0.1)
    previous = signal.signal(signal.SIGTERM, lambda *_: None)
    stall = Stall()
    yield stall
    stall.released.set()
    signal.signal(signal.SIGTERM, previous)


def make_experiment(
    before_batch=lambda step: None, before_evaluation=lambda: None, rate=0.05, **fields
):
    class Batches:
        workers = 1

        def batch(self, step):
            before_batch(step)
            return np.ones((1, 2), np.float32)

    def read_held_out():
        yield np.full(2, 0.3, np.float32)
        before_evaluation()
        yield np.full(2, 0.3, np.float32)

    valid = jd.tasks.Evaluation(
        batches=read_held_out,
        measure=lambda w, x, key: ((w - x) ** 2).sum(),
        compute=lambda total: {"loss": total / 4},
        better="lower",
    )
    task = jd.tasks.Task(
        lambda key: np.float32(0), lambda w, x: ((w - x) ** 2).mean(), Batches(), {"valid": valid}
    )
    defaults = {"steps": 20, "evaluate_every": 2, "steps_per_call": 1}
    algorithm = jd.all_reduce(optax.inject_hyperparams(optax.sgd)(rate))
    return jd.Experiment(algorithm=algorithm, task=task, workers=1, writers=(), **defaults | fields)


def read_losses(folder):
    return [(x["step"], x["loss"], x.get("valid/loss")) for x in runs.lines(folder)]


def test_a_late_batch_does_not_hold_up_the_save(stall, tmp_path, capsys):
    experiment = make_experiment(before_batch=lambda step: step == 13 and stall.hang())
    outcome = jd.train(experiment, tmp_path)
    assert not outcome.finished
    assert jd.checkpoint.steps(tmp_path / "checkpoints") == [outcome.step]
    assert 10 <= outcome.step <= 13
    assert "is saved" not in capsys.readouterr().out

    stall.released.set()
    assert jd.train(experiment, tmp_path).model == pytest.approx(1 - 0.9**20)


@pytest.mark.parametrize(
    ("stalled_step", "steps"),
    [
        (8, 20),  # This evaluation lowers the rate.
        pytest.param(4, 20, marks=pytest.mark.slow),  # This one is the best.
        pytest.param(10, 20, marks=pytest.mark.slow),  # This one stops the run.
        pytest.param(6, 6, marks=pytest.mark.slow),
    ],
)
def test_the_next_start_repeats_a_stalled_evaluation(
    stalled_step, steps, stall, tmp_path, monkeypatch
):
    reached = follow_steps(monkeypatch)
    experiment = make_experiment(
        before_evaluation=lambda: reached[-1:] == [stalled_step] and stall.hang(),
        steps=steps,
        keep=jd.checkpoint.Keep(best="valid/loss"),
        plateau=jd.Plateau(patience=2, factor=0.5),
        stop=jd.early_stopping(patience=3),
    )
    stopped = jd.train(experiment, tmp_path / "stopped")
    assert (stopped.step, stopped.finished) == (stalled_step, False)
    assert StoredRun.read(stopped.folder).state == "interrupted"

    stall.released.set()
    resumed, whole = (jd.train(experiment, tmp_path / name) for name in ("stopped", "whole"))
    assert (resumed.step, resumed.finished, resumed.model) == (min(steps, 10), True, whole.model)
    assert (resumed.best.step, resumed.best.metrics["valid/loss"]) == (
        4,
        whole.best.metrics["valid/loss"],
    )
    assert read_losses(resumed.folder) == read_losses(whole.folder)
    assert StoredRun.read(resumed.folder).state == StoredRun.read(whole.folder).state


@pytest.mark.slow
@pytest.mark.parametrize("stalled_step", [4, 8])
def test_a_sweep_saves_all_runs_when_an_evaluation_stalls(
    stalled_step, stall, tmp_path, monkeypatch
):
    reached = follow_steps(monkeypatch)

    def experiment(rate=0.05):
        def before_evaluation():
            if rate == 0.05 and reached[-1:] == [stalled_step]:
                stall.hang()

        return make_experiment(before_evaluation=before_evaluation, rate=rate, steps=8)

    def run_sweep(name):
        return jd.sweep(experiment, tmp_path / name, values={"rate": [0.01, 0.05, 0.1]})

    assert not run_sweep("stopped").finished
    names = ["rate=0.01", "rate=0.05", "rate=0.1"]
    assert {StoredRun.read(tmp_path / "stopped" / x).saved_step for x in names} == {stalled_step}

    stall.released.set()
    assert run_sweep("stopped").finished
    assert run_sweep("whole").finished
    for name in names:
        assert StoredRun.read(tmp_path / "stopped" / name).state == "finished"
        assert read_losses(tmp_path / "stopped" / name) == read_losses(tmp_path / "whole" / name)


def follow_steps(monkeypatch):
    """A list to which each step is added once it is dispatched."""
    reached = []
    reach = Tracker.reach

    def note_step(tracker, step, **options):
        reached.append(step)
        reach(tracker, step, **options)

    monkeypatch.setattr(Tracker, "reach", note_step)
    return reached


PROGRAM = """
import os, signal, threading, time
import jaxdist as jd
jd.processes.initialize()
import jax, numpy as np, optax

process, folder = jax.process_index(), os.environ["FOLDER"]

def has(trouble):
    return os.environ["TROUBLE"] == trouble

def preempt():
    os.kill(os.getpid(), signal.SIGTERM)

class Batches:
    workers = 2

    def batch(self, step, *, workers=(0, 1)):
        if has("batch") and step == 15 and process == 0:
            threading.Timer(1, preempt).start()  # The other process is the one that waits.
        if has("batch") and step == 15 and process == 1:
            time.sleep(600)
        if has("speed") and step == 8 and process == 0:
            preempt()
        if has("speed") and step > 4 and process == 1:
            time.sleep(0.2)
        return np.float32([[step + worker] for worker in workers])

def read_held_out():
    for number in range(30):
        if has("evaluation") and number == 20 and process == 1:
            while not jd.checkpoint.steps(f"{folder}/checkpoints"):  # It does not wait for this batch.
                time.sleep(0.1)
            preempt()
            time.sleep(1.5)
        yield np.ones(2, np.float32)

def watch(model, step):
    assert not has("callback") or process == 1

valid = jd.tasks.Evaluation(read_held_out, lambda w, x, key: (w * x).sum(), lambda total: {"w": total / 60})
task = jd.tasks.Task(lambda key: np.float32(0), lambda w, x: -(w * x).mean(), Batches(), {"valid": valid})
experiment = jd.Experiment(
    algorithm=jd.all_reduce(optax.sgd(1.0)), task=task, steps=40, workers=2, writers=[], steps_per_call=1,
    evaluate_every=20, callbacks=[jd.Callback(watch, every=20)],
)
jd.train(experiment, folder)
"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    ("trouble", "has_service", "steps"),
    [
        pytest.param("speed", False, range(5, 20), marks=pytest.mark.essential),
        pytest.param("evaluation", True, range(20, 23), marks=pytest.mark.essential),
        ("speed", True, range(5, 20)),
        ("batch", True, range(12, 16)),
        ("callback", True, [20]),
    ],
)
def test_two_processes_save_the_same_step(trouble, has_service, steps, tmp_path):
    def train(trouble, code):
        variables = {"FOLDER": str(tmp_path), "JAX_ENABLE_PREEMPTION_SERVICE": str(has_service)}
        return runs.together(PROGRAM, codes=code, TROUBLE=trouble, **variables)

    train(trouble, (70, mock.ANY) if trouble == "callback" else (75, 75))
    step = jd.checkpoint.latest(tmp_path / "checkpoints")
    assert step in steps
    assert jd.load_model(tmp_path, step=step).params == step**2 / 2

    train("nothing", (0, 0))
    assert jd.load_model(tmp_path).params == 800
    lines = runs.lines(tmp_path)
    assert [x["step"] for x in lines] == [*range(1, 41)]
    assert [(x["step"], x["valid/w"]) for x in lines if "valid/w" in x] == [(20, 200), (40, 800)]


CONFIG = """
import concurrent.futures, os, signal, time
import numpy as np, optax, jaxdist as jd

pool = concurrent.futures.ThreadPoolExecutor()

class Batches:
    workers = 1

    def batch(self, step):
        if step == 50:
            time.sleep(3)
            os.kill(os.getpid(), signal.SIGTERM)
            pool.submit(time.sleep, 600).result()
        return np.ones((1, 2), np.float32)

def experiment():
    task = jd.tasks.Task(lambda key: np.float32(0), lambda w, x: ((w - x) ** 2).mean(), Batches())
    algorithm = jd.all_reduce(optax.sgd(0.1))
    return jd.Experiment(algorithm=algorithm, task=task, steps=99, workers=1, steps_per_call=1)
"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.fresh_interpreter
def test_the_command_ends_although_a_pool_of_threads_waits_for_data(tmp_path):
    (tmp_path / "config.py").write_text(CONFIG)
    command = [sys.executable, "-m", "jaxdist", "train", "config.py"]
    result = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False
    )
    assert "; to resume: jaxdist train config.py" in result.stdout
    assert jd.checkpoint.steps(tmp_path / "runs/config/checkpoints")[-1] >= 47
