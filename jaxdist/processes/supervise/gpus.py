"""Divides the GPUs of a host among the processes that a launcher starts on it."""

import glob
import os
from collections.abc import Mapping

from jaxdist.errors import Refused

LOCAL_DEVICES = "JAX_LOCAL_DEVICE_IDS"


def assign_gpus(
    process: int, processes: int, environment: Mapping[str, str] = os.environ
) -> dict[str, str]:
    """Returns the variable that assigns GPUs to a process; empty on CPUs, for one process, or if set.

    Args:
      process: the local rank of the process.
      processes: the number of processes of this launcher.
      environment: the environment of the launcher.

    Raises:
      Refused: the processes cannot have equally many GPUs.

    Example:
      >>> assign_gpus(1, 2, {"JAX_PLATFORMS": "cuda", "CUDA_VISIBLE_DEVICES": "4,5,6,7"})
      {'JAX_LOCAL_DEVICE_IDS': '2,3'}
    """
    # A launcher chooses the CPU unless the variable is set; empty lets JAX choose.
    platform = environment.get("JAX_PLATFORMS", "cpu").split(",")[0]
    if processes == 1 or platform not in ("", "cuda", "gpu") or environment.get(LOCAL_DEVICES):
        return {}

    count = _count_gpus(environment)
    if count == 0:
        return {}
    if count % processes:
        raise Refused(
            f"--processes {processes} cannot share the {count} GPUs of this host evenly; write --processes "
            f"{count} or a divisor of it, or choose GPUs with CUDA_VISIBLE_DEVICES"
        )

    gpus_per_process = count // processes
    first_gpu = process * gpus_per_process
    gpu_ids = range(first_gpu, first_gpu + gpus_per_process)
    return {LOCAL_DEVICES: ",".join(map(str, gpu_ids))}


def _count_gpus(environment: Mapping[str, str]) -> int:
    visible_gpus = environment.get("CUDA_VISIBLE_DEVICES")
    if visible_gpus is None:
        return len(glob.glob("/dev/nvidia[0-9]*"))
    return sum(name not in ("", "-1") for name in visible_gpus.split(","))
