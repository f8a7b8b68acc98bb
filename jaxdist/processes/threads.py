"""The number of XLA's threads on CPU: processes share the cores of their host, and each device needs two."""

import os

import jax

from jaxdist.processes import coordinator
from jaxdist.utils import linux

# XLA reads it when JAX initializes its devices.
VARIABLE = "NPROC"


def size_pool() -> None:
    """Sets the number of XLA's threads on CPU, unless the user did or JAX has initialized its devices.

    By default every process has a thread for each core. Several processes on a host then oversubscribe the
    cores and wait for descheduled threads: four processes on two cores took twice as long for a small step.
    Simulated devices of one process wait for each other on these threads, and may hang with fewer than two
    threads per device.
    """
    if os.environ.get(VARIABLE):
        return

    cores = linux.count_allowed_cores()
    local_processes = 1
    if coordinator.is_on_one_host():
        _, local_processes = coordinator.rank_and_size()
    threads = max(cores // local_processes, 1)

    devices = jax.config.values["jax_num_cpu_devices"]
    if devices > 1:
        threads = max(threads, 2 * devices)
    if threads != cores:
        os.environ[VARIABLE] = str(threads)
