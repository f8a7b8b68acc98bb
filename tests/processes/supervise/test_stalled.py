"""Processes that wait, are slow, stuck or not in step: who it is, is said, and nobody waits for ever."""

import os
import re
import signal
import subprocess
import sys
import time

import pytest
import runs

from jaxdist.run.loop import missing_batches

pytestmark = [pytest.mark.processes, pytest.mark.slow]
# The process that reads this is one of several: it does what the others do not.
MINE = 'int(__import__("os").environ["JAX_PROCESS_ID"])'

# A worker of its own makes the batches, and dies once.
LOADER = f"""import os
            from concurrent.futures import ProcessPoolExecutor
            from multiprocessing import get_context

            time.sleep(0.2)
            if not hasattr(self, "pool"):
                self.pool = ProcessPoolExecutor(1, get_context("spawn"))
            worker = self.pool.submit(os.getpid).result()
            if step == 13 and {MINE} == 1 and os.environ["JAXDIST_RESTARTS"] == "0":
                with open(os.environ["DIED"], "w") as file:
                    file.write(str(time.time()))
                os.kill(worker, 9)
                self.pool.submit(os.getpid).result()"""


def config_with(folder, before, after):
    """The small config with something else in it."""
    file = folder / "small.py"
    assert before in runs.SMALL
    file.write_text(runs.SMALL.replace(before, after))
    return str(file)


def test_slow_data_and_a_slow_process_are_named_and_ctrl_c_saves_and_leaves_no_process(tmp_path):
    # Batches are made ahead, so that the others wait less than that, above all on a busy host.
    late = f"{13 * runs.crowd()} if step == 9 and {MINE} == 1 else slow"
    config = config_with(tmp_path, "time.sleep(slow)", f"time.sleep({late})")
    folder, (keyboard, terminal) = tmp_path / "run", os.openpty()
    process = runs.launch(config, folder, "--slow", "0.3", terminal=terminal, restarts=3)

    def row(name, *words):
        """Waits for words in a row of `jaxdist status`."""

        def shown():
            assert process.poll() is None
            rows = runs.status_rows(folder) if runs.statuses(folder) else {}
            return all(word in rows.get(name, "") for word in words) and rows

        return runs.until(shown)

    # Its data is late: the others wait for it in their exchange.
    rows = row("stragglers", "process 1: ", "the others wait for it")
    assert rows["phase"] == "data"
    assert rows["step"] == f"{9 - missing_batches.RESERVED_CALLS} of 40"
    assert rows["processes"] == "2 of 2"
    assert rows["last checkpoint"].startswith("step 7, ")
    assert rows["restarts"] == "0"
    # Then it gets half of the time.
    runs.until(lambda: [s for s in runs.statuses(folder) if s["step"] > 9])
    pids = {s["process"]: s["pid"] for s in runs.statuses(folder)}
    half = (
        "import os, signal, time\n"
        "while True:\n"
        f"    os.kill({pids[1]}, signal.SIGSTOP); time.sleep(0.1)\n"
        f"    os.kill({pids[1]}, signal.SIGCONT); time.sleep(0.1)\n"
    )
    slowing = subprocess.Popen([sys.executable, "-c", half])
    try:
        rows = row("stragglers", "process 1: ", "stopped or starved")
        assert "process 0" not in rows["stragglers"]
    finally:
        slowing.kill()
        slowing.wait()
        os.kill(pids[1], signal.SIGCONT)
    os.write(keyboard, b"\x03")
    code, out, err = runs.ended(process)
    assert code == 75, err
    assert "saved step" in out
    assert [e["event"] for e in runs.events(folder)] == ["start", "stopping", "stopped"]
    assert not any(map(runs.alive, pids.values()))
    for mine in (0, 1):
        pattern = rf"\[process {mine}\] step \d+: waiting for data: process 1 \(\d+ s\) \.\.\."
        assert re.search(pattern, err), err


def test_a_loader_that_dies_is_an_error_and_the_run_resumes(tmp_path):
    config, folder = config_with(tmp_path, "time.sleep(slow)", LOADER), tmp_path / "run"
    died = tmp_path / "died"
    code, _, err = runs.ended(runs.launch(config, folder, DIED=str(died), restarts=3))
    assert code == 0, err
    # All have ended, so soon after its worker.
    (failed,) = [e for e in runs.events(folder) if e["event"] == "failed"]
    assert failed["time"] - float(died.read_text()) <= 5
    assert "[process 1] concurrent.futures.process.BrokenProcessPool" in err
    assert "BrokenProcessPool in phase data of step 13; restart 1 from step 13" in err
    assert runs.lines(folder)[-1]["step"] == 40


def test_a_process_that_holds_the_gil_is_found_and_shows_where(tmp_path):
    config, folder = runs.small(tmp_path), tmp_path / "run"
    # Slow, so that the checkpoint before the first evaluation is complete before step 13.
    process = runs.launch(config, folder, "--slow", "0.2", plan="hold:1@data=13")
    code, _, err = runs.ended(process)
    assert code == 0, err
    # What it last wrote may be half a second old; the stack is of now.
    assert "process 1 is frozen, last seen in phase " in err
    assert "no sign of life for 15 s, see the stacks above; restart 1 from step 10" in err
    assert 'fault_injection.py", line' in err
    assert re.search(r"\[process 0\] step \d+: waiting for process 1, silent for ", err)
    assert runs.lines(folder)[-1]["step"] == 40


def test_a_process_that_does_not_come_to_an_evaluation_is_named_with_its_place(tmp_path):
    config, limit = runs.small(tmp_path), {"JAXDIST_STALL_TIMEOUT_SECONDS": "40"}
    process = runs.launch(config, tmp_path / "run", plan="hang:0@evaluate=10", restarts=0, **limit)
    code, _, err = runs.ended(process)
    assert code == 70, err
    last = err.strip().split("\n")[-1]
    assert "process 1 has waited 20 s, evaluating after step 10" in last
    assert "process 0 is evaluating after step 10" in last


def test_processes_that_save_at_other_steps_are_rejected_before_the_first(tmp_path):
    config = config_with(tmp_path, "save_every=7", f"save_every=7 + {MINE}")
    code, _, err = runs.ended(runs.launch(config, tmp_path / "run", restarts=3))
    assert code == 2, err
    assert "the processes differ in save_every" in err


def test_a_busy_host_is_not_taken_for_a_lost_process(tmp_path):
    config, folder = runs.small(tmp_path), tmp_path / "run"
    hogs = [subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in range(4)]
    try:
        code, _, err = runs.ended(runs.launch(config, folder, processes=4, restarts=3), seconds=280)
    finally:
        for hog in hogs:
            hog.kill()
            hog.wait()
    assert code == 0, err
    assert [e["event"] for e in runs.events(folder)] == ["start", "done"]


def test_tracing_is_not_taken_for_a_hang_in_one_process_either(tmp_path):
    began = time.monotonic()
    head = "    def loss_fn(params, batch, key):\n"
    config = config_with(tmp_path, head, f"{head}        __import__('time').sleep(11)\n")
    process = runs.start("train", config, "--workdir", str(tmp_path / "run"), "--steps", "2")
    code, _, err = runs.ended(process)
    assert code == 0, err
    assert time.monotonic() - began > 10
    assert "step 0: preparing the model (" in err  # which traces the loss


def test_importing_jax_is_not_taken_for_a_hang(tmp_path):
    (tmp_path / "jax.py").write_text("import sys, time\ntime.sleep(11)\nsys.exit(7)\n")
    path = f"{tmp_path}:{runs.ROOT}"
    others = {
        "JAX_COORDINATOR_ADDRESS": "127.0.0.1:1",
        "JAX_NUM_PROCESSES": "2",
        "JAX_PROCESS_ID": "1",
    }
    process = runs.start("train", runs.small(tmp_path), PYTHONPATH=path, **others)
    code, _, err = runs.ended(process)
    assert (code, err.strip()) == (7, "[process 1] step 0: importing JAX (9 s) ...")
