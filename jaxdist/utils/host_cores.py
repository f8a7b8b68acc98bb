"""Sizes the pools that work on data, by the cores and the memory that the job may use."""

import math
import os

from jaxdist.errors import Refused
from jaxdist.utils import host_memory

DATA_PROCESSES = "JAXDIST_DATA_PROCESSES"
MOST_PROCESSES = 96
# What a process of a pool needs for itself. With JAX imported, it has up to 86 MiB before any data.
PROCESS_BYTES = 128 << 20
LOOPBACK = ("127.", "localhost", "[::1]")
# The variables for the number of processes on this host, and for the rank of this one among them.
ON_HOST = (
    ("OMPI_COMM_WORLD_LOCAL_SIZE", "OMPI_COMM_WORLD_LOCAL_RANK"),  # Open MPI
    ("MPI_LOCALNRANKS", "MPI_LOCALRANKID"),  # MPICH and Intel MPI
    ("PMI_LOCAL_SIZE", "PMI_LOCAL_RANK"),  # Cray MPICH
)


def count_cores() -> int:
    """The size of a pool that works alone on its host. With fewer than two processes, it gains nothing."""
    text = os.environ.get(DATA_PROCESSES, "")
    if not text:
        import loky

        # It respects the affinity, and the CPU quota of a container.
        return min(loky.cpu_count(), MOST_PROCESSES)
    if not text.isdecimal():
        raise Refused(f"{DATA_PROCESSES}={text!r}: expected a number of processes, or 0 for none")
    return max(int(text), 1)


def count_own_cores() -> int:
    """The size of a pool of which each training process on this host has one."""
    if os.environ.get(DATA_PROCESSES):
        return count_cores()
    # The cores of the whole host are divided, because a scheduler may have bound this process to its share.
    share = math.ceil((os.cpu_count() or 1) / _count_processes_on_host())
    return min(count_cores(), share)


def count_fitting_processes(function_bytes: int = 0) -> int:
    """How many processes of a pool fit into half of this process's share of the free memory; at least one.

    A process needs twice the size of its function while it loads its copy.
    """
    share = host_memory.available_bytes() // _count_processes_on_host()
    return max(share // 2 // (PROCESS_BYTES + 2 * function_bytes), 1)


def _count_processes_on_host() -> int:
    counts = [_read_count(size) for size, _ in ON_HOST]
    counts.append(_read_count("SLURM_STEP_NUM_TASKS") // _read_count("SLURM_STEP_NUM_NODES"))
    if os.environ.get("JAX_COORDINATOR_ADDRESS", "").startswith(LOOPBACK):
        counts.append(_read_count("JAX_NUM_PROCESSES"))
    return max(counts)


def _read_count(variable: str) -> int:
    text = os.environ.get(variable, "")
    return max(int(text), 1) if text.isdecimal() else 1
