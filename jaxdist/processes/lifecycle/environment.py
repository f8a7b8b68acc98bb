"""Reads the rank of this process, the number of processes and the GPUs from environment variables."""

import contextlib
import os
import warnings
from collections.abc import Iterator, Mapping

from jaxdist.errors import Refused
from jaxdist.processes.lifecycle import protocol
from jaxdist.utils.host_cores import ON_HOST

# By launcher, the variables for the number of processes and for the rank of this one.
STARTERS = {
    "Open MPI": ("OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_RANK"),
    "MPICH or Intel MPI": ("PMI_SIZE", "PMI_RANK"),
}
# Variables that restrict the GPUs that a process sees.
VISIBLE = ("CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES")
POD_INDEX = "JOB_COMPLETION_INDEX"  # Kubernetes sets it in the pods of an Indexed Job


def expected() -> tuple[int, int]:
    """Returns (rank, process count) from the environment, or (0, 1) if only JAX can find them.

    Under SLURM the numbers are those of SLURM's variables, until JAX has connected the processes.

    Raises:
      Refused: a variable does not hold a number.
    """
    if not os.environ.get(protocol.COORDINATOR_ADDRESS):
        return number("SLURM_PROCID") or 0, number("SLURM_NTASKS") or 1
    count, mine = given()
    return min(mine or 0, (count or 1) - 1), count or 1


def given() -> tuple[int | None, int | None]:
    """Returns (process count, rank) from the environment, each None if no variable sets it.

    Raises:
      Refused: a variable does not hold a number.
    """
    count, mine = number(protocol.PROCESS_COUNT), number(protocol.PROCESS_ID)
    _, size, rank = _started()
    return (number(size) if count is None else count), (number(rank) if mine is None else mine)


def unjoined() -> str:
    """An error message if several processes were started without a coordinator address; else empty."""
    starter, size, _ = _started()
    address = protocol.COORDINATOR_ADDRESS
    if (number(size) or 1) > 1:
        return (
            f"{size}={os.environ[size]}: {starter} started several processes without the address of the "
            f"first: expected {address}; run mpirun -x {address}=HOST:PORT (MPICH: -genv {address} "
            "HOST:PORT)"
        )
    if (count := number(protocol.PROCESS_COUNT) or 1) > 1:
        return f"{protocol.PROCESS_COUNT}={count} without the address of process 0: write {address}=HOST:PORT"
    return ""


def sign_of_others(environment: Mapping[str, str] = os.environ) -> str:
    """Returns `NAME=value` of a variable that shows this process is one of several; otherwise empty.

    >>> sign_of_others({"SLURM_STEP_NUM_TASKS": "4"}), sign_of_others({"SLURM_NTASKS": "4"})
    ('SLURM_STEP_NUM_TASKS=4', '')
    >>> sign_of_others({"JAX_NUM_PROCESSES": "1", "SLURM_STEP_NUM_TASKS": "4"})
    ''
    """
    # SLURM_NTASKS is also set in a batch script, which is a single process.
    counts = (
        protocol.PROCESS_COUNT,
        *(size for size, _ in STARTERS.values()),
        "SLURM_STEP_NUM_TASKS",
    )
    for name in (*counts, protocol.COORDINATOR_ADDRESS, POD_INDEX):
        if value := environment.get(name):
            return "" if name in counts and value == "1" else f"{name}={value}"
    return ""


def local_devices(environment: Mapping[str, str] = os.environ) -> list[int] | None:
    """The `local_device_ids` for JAX: [] for all visible GPUs, None for JAX's default.

    If MPI starts several processes on a host, each gets the GPU whose index is its rank there. JAX does the
    same under SLURM and Open MPI 4, but knows no other MPI. A single process per host would leave the other
    GPUs idle, and a process that sees a single GPU may have a rank for which there is no GPU
    (https://github.com/jax-ml/jax/issues/16788): both get all visible GPUs.

    Example:
      >>> slurm = {"SLURM_NTASKS": "2", "SLURM_STEP_NUM_NODES": "2"}
      >>> local_devices(slurm), local_devices({**slurm, "SLURM_NTASKS": "16"})
      ([], None)
      >>> local_devices({**slurm, "SLURM_NTASKS": "16", "CUDA_VISIBLE_DEVICES": "5"})
      []
      >>> local_devices({"MPI_LOCALNRANKS": "4", "MPI_LOCALRANKID": "3"})
      [3]
    """
    if environment.get("JAX_LOCAL_DEVICE_IDS"):
        return None
    visible = next((x for name in VISIBLE if (x := environment.get(name))), "")
    if visible and "," not in visible:
        return []
    for count, rank in ON_HOST:
        if environment.get(count) == "1":
            return []
        if environment.get(rank):
            return [int(environment[rank])]
    several = environment.get("SLURM_NTASKS") != environment.get("SLURM_STEP_NUM_NODES")
    return None if several else []


def in_indexed_job(environment: Mapping[str, str] = os.environ) -> bool:
    """Whether this pod may be one of several of a Kubernetes Job with `completionMode: Indexed`."""
    return POD_INDEX in environment and environment.get(protocol.PROCESS_COUNT) != "1"


@contextlib.contextmanager
def kubernetes_if_indexed() -> Iterator[None]:
    """A context in which JAX looks for other pods only if this one is part of an Indexed Job.

    Any other pod trains alone. JAX would ask the Kubernetes API about it, and raise an error if the pod has
    no token, or no permission to read other pods.
    """
    name = "KUBERNETES_SERVICE_HOST"  # the variable by which JAX recognizes a pod
    address = None if in_indexed_job() else os.environ.pop(name, None)
    try:
        with warnings.catch_warnings():
            # JAX would print six lines about a missing package. `coordinator.join` rejects such a pod with a
            # one-line error.
            warnings.filterwarnings("ignore", "Kubernetes environment detected")
            yield
    finally:
        if address is not None:
            os.environ[name] = address


def _started() -> tuple[str, str, str]:
    present = (starter for starter, (size, _) in STARTERS.items() if os.environ.get(size))
    starter = next(present, next(iter(STARTERS)))
    return starter, *STARTERS[starter]


def number(variable: str) -> int | None:
    """The integer in a variable; None if it is not set.

    Raises:
      Refused: the value is not a non-negative integer.
    """
    text = os.environ.get(variable, "")
    if text and not text.isdecimal():
        raise Refused(f"{variable}={text!r}: expected an integer, 0 or more; write {variable}=0")
    return int(text) if text else None
