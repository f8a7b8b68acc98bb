"""A pool calls any function in other processes, and these end with their parent and only then."""

import os
import signal
import subprocess
import sys
import time

import psutil
import pytest

import jaxdist as jd
from jaxdist.data.parallel.batch_pool import BatchPool
from jaxdist.utils import host_cores, result_warnings
from jaxdist.utils.process_pool import ProcessPool

pytestmark = [pytest.mark.processes, pytest.mark.medium]

# It has no guard, and says each time that it is run.
SCRIPT = """
import os, signal, sys
from jaxdist.utils.process_pool import ProcessPool
signal.signal(signal.SIGINT, lambda *_: None)
signal.signal(signal.SIGTERM, lambda *_: None)
factor = 3
pool = ProcessPool(lambda x: factor * x, processes=2)
call = pool.submit(1)
print("started", flush=True)
for line in sys.stdin:
    print(call.result(), pool.submit(int(line)).result(), flush=True)
"""


def is_alive(process):
    try:
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def wait_for_end(processes):
    deadline = time.monotonic() + 60
    while any(map(is_alive, processes)) and time.monotonic() < deadline:
        time.sleep(0.05)
    return [process for process in processes if is_alive(process)]


def test_results_errors_and_warnings_arrive_from_a_process_without_accelerators(monkeypatch):
    def divide(x):
        result_warnings.warn(f"dividing by {x}")
        return 6 // x, os.getpid(), os.environ["JAX_PLATFORMS"], "jax" in sys.modules

    monkeypatch.setenv("JAX_PLATFORMS", "tpu")
    with ProcessPool(divide, processes=1) as pool:
        with pytest.warns(jd.ResultWarning, match="dividing by 2"):
            quotient, process_id, platform, has_jax = pool.submit(2).result()
        with pytest.raises(ZeroDivisionError):
            pool.submit(0).result()
    assert (quotient, platform, has_jax) == (3, "cpu", False)
    assert process_id != os.getpid()
    assert not psutil.pid_exists(process_id)


def test_the_processes_end_with_the_last_reference_to_their_pool():
    pool = ProcessPool(os.getpid, processes=1)
    process = psutil.Process(pool.submit().result())
    del pool
    assert not wait_for_end([process])


@pytest.mark.fresh_interpreter
def test_the_processes_of_a_script_outlive_its_signals_but_not_a_kill(tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    command = [sys.executable, tmp_path / "script.py"]
    with subprocess.Popen(command, text=True, process_group=0, **pipes) as script:
        try:
            assert script.stdout.readline() == "started\n"
            children = psutil.Process(script.pid).children(recursive=True)
            os.killpg(script.pid, signal.SIGINT)  # while the processes are still starting
            os.killpg(script.pid, signal.SIGTERM)
            print(5, file=script.stdin, flush=True)
            assert script.stdout.readline() == "3 15\n"
        finally:
            script.kill()
        assert len(children) >= 2
        assert not wait_for_end(children)
        assert script.stdout.read() == script.stderr.read() == ""


def test_a_variable_sets_the_number_of_processes(monkeypatch):
    monkeypatch.setenv(host_cores.DATA_PROCESSES, "5")
    assert host_cores.count_cores() == 5
    monkeypatch.setenv(host_cores.DATA_PROCESSES, "all")
    with pytest.raises(jd.Refused, match="expected a number of processes"):
        host_cores.count_cores()


@pytest.mark.parametrize(
    ("variables", "allowed_cores", "expected"),
    [
        ({}, 64, 64),
        ({"JAX_COORDINATOR_ADDRESS": "127.0.0.1:1234", "JAX_NUM_PROCESSES": "8"}, 64, 8),
        ({"JAX_COORDINATOR_ADDRESS": "first-host:1234", "JAX_NUM_PROCESSES": "8"}, 64, 64),
        ({"OMPI_COMM_WORLD_LOCAL_SIZE": "4"}, 64, 16),
        ({"SLURM_STEP_NUM_TASKS": "16", "SLURM_STEP_NUM_NODES": "2"}, 64, 8),
        ({"SLURM_STEP_NUM_TASKS": "16", "SLURM_STEP_NUM_NODES": "2"}, 6, 6),
        ({"OMPI_COMM_WORLD_LOCAL_SIZE": "4", "JAXDIST_DATA_PROCESSES": "20"}, 64, 20),
    ],
)
def test_the_training_processes_of_a_host_divide_its_cores(
    monkeypatch, variables, allowed_cores, expected
):
    monkeypatch.setattr("os.cpu_count", lambda: 64)
    monkeypatch.setattr("loky.cpu_count", lambda: allowed_cores)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert BatchPool(dict).process_count == expected
