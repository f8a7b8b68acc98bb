"""XLA on CPU has threads for the devices of a process, and leaves the others' cores to them."""

import os
import subprocess
import sys

import pytest
import runs

PROGRAM = """
import os, sys
import jax, optax
import jaxdist as jd

address, process = sys.argv[1:]
if address:
    jax.distributed.initialize(address, 2, int(process), coordinator_bind_address=address)
jd.execute(jd.all_reduce(optax.sgd(0.1)), lambda params, batch, key: (0.0, {}), workers=2)
names = [open(f"/proc/self/task/{task}/comm").read() for task in os.listdir("/proc/self/task")]
print(sum("XLAEigen" in name for name in names))
"""


def threads(address="", processes=1, **variables):
    """The number of XLA's threads in each process."""
    unset = {"XLA_FLAGS", "NPROC", "JAX_NUM_CPU_DEVICES"}
    keep = {name: value for name, value in os.environ.items() if name not in unset}
    started = [
        subprocess.Popen(
            [sys.executable, "-c", PROGRAM, address, str(process)],
            env={**keep, "PYTHONPATH": str(runs.ROOT), "JAX_PLATFORMS": "cpu", **variables},
            stdout=subprocess.PIPE,
            text=True,
        )
        for process in range(processes)
    ]
    return [int(process.communicate(timeout=120)[0]) for process in started]


@pytest.mark.slow
def test_simulated_devices_have_two_threads_each_unless_the_user_says_how_many():
    cores = len(os.sched_getaffinity(0))
    assert threads(JAX_NUM_CPU_DEVICES="6") == [max(cores, 12)]
    assert threads(JAX_NUM_CPU_DEVICES="2", NPROC="5") == [5]


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.fresh_interpreter
def test_processes_of_a_host_share_its_cores():
    cores = len(os.sched_getaffinity(0))
    address = f"127.0.0.1:{runs.free_port()}"
    assert threads(address, processes=2) == [max(cores // 2, 1)] * 2
