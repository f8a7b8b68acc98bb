"""A script of one's own in several processes: `jd.processes.initialize()`, and `jaxdist launch -- python`."""

import os
import re
import signal
import sys
import time

import optax
import pytest
import runs

import jaxdist as jd
from jaxdist.cli import main
from jaxdist.processes.supervise import liveness

LINE = "jd.processes.initialize()\n"
# Worker i pulls the model to i + 1, and each process knows the numbers of its own workers only.
LOOP = """
import os, sys
import jax.numpy as jnp, numpy as np, optax
import jaxdist as jd

jd.processes.initialize()
mine = int(os.environ["JAX_PROCESS_ID"])
loss = lambda params, batch, key: (jnp.mean((params - batch) ** 2), {})
trainer = jd.execute(jd.all_reduce(optax.sgd(0.25)), loss, workers=2)
state = trainer.init(jnp.zeros(()))
for step in range(int(sys.argv[1])):
    rows = np.full((len(trainer.local_workers), 1), mine + 1, np.float32)
    state, metrics = trainer.step(state, rows)
    float(metrics["loss"])
    EACH_STEP
os.write(1, f"model {float(trainer.readout(state)):.3f}\\n".encode())
"""


def launched(folder, *, steps=30, each_step="", line=LINE):
    script = folder / "my.py"
    script.write_text(LOOP.replace("EACH_STEP", each_step).replace(LINE, line))
    return runs.start("launch", "--", sys.executable, str(script), str(steps))


def execute():
    return jd.execute(jd.all_reduce(optax.sgd(0.1)), lambda p, batch, key: (p, {}), workers=2)


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.essential
def test_with_the_join_call_two_processes_train_one_model(tmp_path):
    code, out, err = runs.ended(launched(tmp_path, line=2 * LINE))
    assert code == 0, err
    assert re.findall("model .*", out) == ["model 1.500"] * 2
    assert "Warning" not in err


@pytest.mark.processes
@pytest.mark.slow
def test_without_the_join_call_no_process_trains(tmp_path):
    code, out, err = runs.ended(launched(tmp_path, line=""))
    assert code != 0
    assert "model" not in out
    assert "Refused: JAX_NUM_PROCESSES=2, but" in err


@pytest.mark.processes
@pytest.mark.slow
def test_an_error_of_one_process_ends_all_at_once(tmp_path):
    mark = tmp_path / "raised"
    fails = f"if mine and step == 3: open({str(mark)!r}, 'w'); raise KeyError('mine')"
    code, _, err = runs.ended(launched(tmp_path, each_step=fails))
    assert time.time() - mark.stat().st_mtime < 30  # JAX's shutdown waits for 60 s
    assert code == 70
    assert err.count("KeyError: 'mine'") == 1
    assert "process 1 ended with code 70; given up: a script is restarted at most" in err


@pytest.mark.processes
@pytest.mark.slow
def test_one_ctrl_c_ends_a_loop_that_checks_no_stop_signal(tmp_path):
    mark = tmp_path / "training"
    job = launched(tmp_path, steps=10**9, each_step=f"open({str(mark)!r}, 'w').close()")
    runs.until(mark.exists, seconds=200, job=job)
    job.send_signal(signal.SIGINT)
    code, _, err = runs.ended(job, seconds=30)
    assert code == 130, err


@pytest.mark.processes
@pytest.mark.slow
def test_any_program_is_restarted_on_request_and_never_counts_as_frozen(monkeypatch, tmp_path):
    monkeypatch.setattr(liveness, "STARTUP_SECONDS", 0.0)
    monkeypatch.setenv("JAXDIST_STALL_TIMEOUT_SECONDS", "0.1")
    monkeypatch.chdir(tmp_path)
    program = (
        'sleep 0.5; [ "$JAXDIST_RESTARTS" = 1 ] && touch "$JAX_PROCESS_ID of $JAX_NUM_PROCESSES"'
    )
    options = ("--processes", "3", "--max-restarts", "1")
    assert main.main(["launch", *options, "--", "sh", "-c", program]) == 0
    assert sorted(os.listdir()) == ["0 of 3", "1 of 3", "2 of 3"]


STOPPED = """
import os
import jaxdist as jd

jd.processes.initialize()
drained = "step == 20 and os.environ['JAX_PROCESS_ID'] == '1' and os.kill(os.getpid(), 15)"
exec(open(CONFIG).read().replace("time.sleep(slow)", drained))
assert not jd.train(experiment(steps=2000), FOLDER).finished
"""


@pytest.mark.processes
@pytest.mark.slow
def test_a_script_whose_run_was_stopped_does_not_tell_its_scheduler_that_it_is_done(tmp_path):
    config = f"CONFIG, FOLDER = {runs.small(tmp_path)!r}, {str(tmp_path / 'run')!r}"
    runs.together(config + STOPPED, codes=(75, 75), JAXDIST_RESTARTER="slurm")


@pytest.mark.parametrize(
    "sign",
    [
        "JAX_NUM_PROCESSES=2",
        "JAX_COORDINATOR_ADDRESS=127.0.0.1:1",
        "SLURM_STEP_NUM_TASKS=4",
        "OMPI_COMM_WORLD_SIZE=2",
        "JOB_COMPLETION_INDEX=1",
    ],
)
def test_one_of_several_processes_trains_alone_only_if_it_is_meant_to(monkeypatch, sign):
    monkeypatch.setenv(*sign.split("="))
    with pytest.raises(jd.Refused, match=f"{sign}, but .* write jd.processes.initialize"):
        execute()
    monkeypatch.setenv("JAX_NUM_PROCESSES", "1")
    execute()


def test_the_join_call_is_rejected_after_jax_was_used_if_there_are_others(monkeypatch):
    execute()
    jd.processes.initialize()
    monkeypatch.setenv("JAX_NUM_PROCESSES", "2")
    with pytest.raises(jd.Refused, match=r"JAX has been used already.*before the script makes"):
        jd.processes.initialize()


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize(
    ("variables", "words"),
    [
        ({"JAX_NUM_PROCESSES": "2"}, "write JAX_COORDINATOR_ADDRESS=HOST:PORT"),
        ({"JAX_COORDINATOR_ADDRESS": "127.0.0.1:1"}, "set all of JAX_COORDINATOR_ADDRESS, JAX_NUM"),
    ],
)
def test_some_of_the_variables_without_the_others_are_rejected(tmp_path, variables, words):
    given = ("train", runs.small(tmp_path), "--workdir", str(tmp_path / "run"))
    code, _, err = runs.ended(runs.start(*given, **variables))
    assert code == 2
    (line,) = err.splitlines()
    assert words in line
