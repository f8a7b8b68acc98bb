"""Reads the rank of this process, the number of processes and the GPUs from environment variables."""

import contextlib
import os
import warnings
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from jaxdist.errors import Refused
from jaxdist.processes.lifecycle import protocol
from jaxdist.utils.host_cores import ON_HOST


class MpiLauncher(NamedTuple):
    """An implementation of MPI, with its variables for the number of processes and the rank of this one."""

    name: str
    size_variable: str
    rank_variable: str


MPI_LAUNCHERS = (
    MpiLauncher("Open MPI", "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_RANK"),
    MpiLauncher("MPICH or Intel MPI", "PMI_SIZE", "PMI_RANK"),
)
# Variables that restrict the GPUs that a process sees.
VISIBLE_GPU_VARIABLES = ("CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES")
POD_INDEX = "JOB_COMPLETION_INDEX"  # Kubernetes sets it in the pods of an Indexed Job


def expected_rank_and_size() -> tuple[int, int]:
    """Returns (rank, process count) from the environment, or (0, 1) if only JAX can find them.

    Under SLURM the numbers are those of SLURM's variables, until JAX has connected the processes.

    Raises:
      Refused: a variable does not hold a number.
    """
    if not os.environ.get(protocol.COORDINATOR_ADDRESS):
        return read_integer("SLURM_PROCID") or 0, read_integer("SLURM_NTASKS") or 1

    count, rank = read_size_and_rank()
    count = count or 1
    rank = min(rank or 0, count - 1)
    return rank, count


def read_size_and_rank() -> tuple[int | None, int | None]:
    """Returns (process count, rank) from the environment, each None if no variable sets it.

    Raises:
      Refused: a variable does not hold a number.
    """
    count = read_integer(protocol.PROCESS_COUNT)
    rank = read_integer(protocol.PROCESS_ID)

    mpi = _detect_mpi()
    if count is None:
        count = read_integer(mpi.size_variable)
    if rank is None:
        rank = read_integer(mpi.rank_variable)
    return count, rank


def explain_missing_address() -> str:
    """An error message if several processes were started without a coordinator address; else empty."""
    mpi = _detect_mpi()
    address = protocol.COORDINATOR_ADDRESS
    mpi_size = read_integer(mpi.size_variable) or 1
    if mpi_size > 1:
        return (
            f"{mpi.size_variable}={os.environ[mpi.size_variable]}: {mpi.name} started several processes "
            f"without the address of the first: expected {address}; run mpirun -x {address}=HOST:PORT "
            f"(MPICH: -genv {address} HOST:PORT)"
        )

    count = read_integer(protocol.PROCESS_COUNT) or 1
    if count > 1:
        return f"{protocol.PROCESS_COUNT}={count} without the address of process 0: write {address}=HOST:PORT"
    return ""


def find_cluster_variable(environment: Mapping[str, str] = os.environ) -> str:
    """Returns `NAME=value` of a variable that shows this process is one of several; otherwise empty.

    >>> find_cluster_variable({"SLURM_STEP_NUM_TASKS": "4"}), find_cluster_variable({"SLURM_NTASKS": "4"})
    ('SLURM_STEP_NUM_TASKS=4', '')
    >>> find_cluster_variable({"JAX_NUM_PROCESSES": "1", "SLURM_STEP_NUM_TASKS": "4"})
    ''
    """
    # SLURM_NTASKS is also set in a batch script, which is a single process.
    size_variables = (
        protocol.PROCESS_COUNT,
        *(mpi.size_variable for mpi in MPI_LAUNCHERS),
        "SLURM_STEP_NUM_TASKS",
    )
    for name in (*size_variables, protocol.COORDINATOR_ADDRESS, POD_INDEX):
        value = environment.get(name)
        if name in size_variables and value == "1":
            return ""
        if value:
            return f"{name}={value}"
    return ""


def is_only_tpu_host(environment: Mapping[str, str] = os.environ) -> bool:
    """Whether the variables of the TPU runtime list a single process, and no others show more.

    >>> is_only_tpu_host({"TPU_PROCESS_ADDRESSES": "local"})
    True
    >>> is_only_tpu_host({"TPU_WORKER_HOSTNAMES": "a,b"}), is_only_tpu_host({})
    (False, False)
    """
    if find_cluster_variable(environment) or environment.get("TPU_PROCESS_ADDRESSES_PATH"):
        return False
    if any(name.startswith("MEGASCALE_") for name in environment):  # There may be other slices.
        return False
    # This is the order in which JAX reads them.
    hosts = environment.get("TPU_PROCESS_ADDRESSES") or environment.get("TPU_WORKER_HOSTNAMES", "")
    return bool(hosts) and "," not in hosts


def choose_local_devices(environment: Mapping[str, str] = os.environ) -> list[int] | None:
    """The `local_device_ids` for JAX: [] for all visible GPUs, None for JAX's default.

    If MPI starts several processes on a host, each gets the GPU whose index is its rank there. JAX does the
    same under SLURM and Open MPI 4, but knows no other MPI. A single process per host would leave the other
    GPUs idle, and a process that sees a single GPU may have a rank for which there is no GPU
    (https://github.com/jax-ml/jax/issues/16788): both get all visible GPUs.

    Example:
      >>> slurm = {"SLURM_NTASKS": "2", "SLURM_STEP_NUM_NODES": "2"}
      >>> choose_local_devices(slurm), choose_local_devices({**slurm, "SLURM_NTASKS": "16"})
      ([], None)
      >>> choose_local_devices({**slurm, "SLURM_NTASKS": "16", "CUDA_VISIBLE_DEVICES": "5"})
      []
      >>> choose_local_devices({"MPI_LOCALNRANKS": "4", "MPI_LOCALRANKID": "3"})
      [3]
    """
    if environment.get("JAX_LOCAL_DEVICE_IDS"):
        return None

    gpu_lists = [environment[name] for name in VISIBLE_GPU_VARIABLES if environment.get(name)]
    if gpu_lists and "," not in gpu_lists[0]:
        return []

    for size_variable, rank_variable in ON_HOST:
        if environment.get(size_variable) == "1":
            return []
        if environment.get(rank_variable):
            return [int(environment[rank_variable])]

    is_alone_on_host = environment.get("SLURM_NTASKS") == environment.get("SLURM_STEP_NUM_NODES")
    return [] if is_alone_on_host else None


def is_in_indexed_job(environment: Mapping[str, str] = os.environ) -> bool:
    """Whether this pod may be one of several of a Kubernetes Job with `completionMode: Indexed`."""
    return POD_INDEX in environment and environment.get(protocol.PROCESS_COUNT) != "1"


@contextlib.contextmanager
def limit_kubernetes_detection() -> Iterator[None]:
    """A context in which JAX looks for other pods only if this one is part of an Indexed Job.

    Any other pod trains alone. JAX would ask the Kubernetes API about it, and raise an error if the pod has
    no token, or no permission to read other pods.
    """
    name = "KUBERNETES_SERVICE_HOST"  # JAX recognizes a pod by this variable.
    address = None
    if not is_in_indexed_job():
        address = os.environ.pop(name, None)

    try:
        with warnings.catch_warnings():
            # JAX would print six lines about a missing package. `coordinator.join` rejects such a pod with a
            # one-line error.
            warnings.filterwarnings("ignore", "Kubernetes environment detected")
            yield
    finally:
        if address is not None:
            os.environ[name] = address


def _detect_mpi() -> MpiLauncher:
    """Returns the MPI that has started this process, or the first one if none has."""
    for mpi in MPI_LAUNCHERS:
        if os.environ.get(mpi.size_variable):
            return mpi
    return MPI_LAUNCHERS[0]


def read_integer(variable: str) -> int | None:
    """The integer in a variable; None if it is not set.

    Raises:
      Refused: the value is not a non-negative integer.
    """
    text = os.environ.get(variable, "")
    if not text:
        return None
    if not text.isdecimal():
        raise Refused(f"{variable}={text!r}: expected an integer, 0 or more; write {variable}=0")
    return int(text)
