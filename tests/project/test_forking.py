"""A process that a test forks cannot be told from one that it starts, except that JAX is imported."""

import json
import signal
import subprocess
import sys

import pytest
import runs
from harness import forking

from jaxdist.processes.lifecycle import protocol

FACTS = """
import json, os, signal, sys
preloaded = "jax" in sys.modules
import jax
print(json.dumps({
    "preloaded": preloaded, "hash": hash("text"), "parent": os.getppid(), "cwd": os.getcwd(),
    "leads": os.getpgrp() == os.getpid(), "argv": sys.argv, "path": sys.path, "input": sys.stdin.read(),
    "variable": os.environ.get("SOME"), "devices": jax.device_count(), "name": __name__,
    "unoptimized": jax.config.values["jax_disable_most_optimizations"],
    "signals": [str(signal.getsignal(number)) for number in range(1, 32)],
}))
print("an error", file=sys.stderr)
sys.exit(7)
"""


def facts(start, folder, **more):
    process = start(
        [sys.executable, "-c", FACTS, "a word"],
        cwd=folder,
        env=runs.environment(SOME="value", JAX_NUM_CPU_DEVICES="3", **more),
        process_group=0,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    out, err = process.communicate("typed", timeout=100)
    assert (process.returncode, err) == (7, "an error\n")
    return json.loads(out)


@pytest.mark.slow
def test_a_forked_process_has_what_a_new_one_has(tmp_path):
    new, first, second = (facts(x, tmp_path) for x in (forking.USUAL, forking.Popen, forking.Popen))
    assert {name for name in new if new[name] != first[name]} == {"preloaded", "hash"}
    assert first["hash"] != second["hash"]


@pytest.mark.slow
def test_a_variable_that_jax_reads_at_its_import_gets_a_new_interpreter(tmp_path):
    assert not facts(forking.Popen, tmp_path, JAX_ENABLE_X64="1")["preloaded"]


@pytest.mark.slow
def test_a_forked_process_reports_the_signal_that_killed_it():
    command = [sys.executable, "-c", "import time; time.sleep(60)"]
    process = forking.Popen(command, env=runs.environment())
    process.kill()
    assert process.wait(10) == -signal.SIGKILL


def test_no_variable_of_a_supervisor_keeps_its_processes_from_being_forked():
    names = [x for x in vars(protocol).values() if isinstance(x, str) and x.isupper()]
    assert protocol.BIND_ADDRESS in names
    options = {"executable": None, "preexec_fn": None, "shell": False, "start_new_session": True}
    environment = runs.environment(**dict.fromkeys(names, "1"))
    assert forking.can_fork([sys.executable, "-m", "jaxdist"], environment, options)
