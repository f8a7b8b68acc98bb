"""Divides the GPUs of a host among the processes that a launcher starts on it."""

import glob
import os
from collections.abc import Mapping

from jaxdist.errors import Refused

LOCAL_DEVICES = "JAX_LOCAL_DEVICE_IDS"


def share(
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
      >>> share(1, 2, {"JAX_PLATFORMS": "cuda", "CUDA_VISIBLE_DEVICES": "4,5,6,7"})
      {'JAX_LOCAL_DEVICE_IDS': '2,3'}
    """
    # A launcher chooses the CPU unless the variable is set; empty lets JAX choose.
    platform = environment.get("JAX_PLATFORMS", "cpu").split(",")[0]
    if processes == 1 or platform not in ("", "cuda", "gpu") or environment.get(LOCAL_DEVICES):
        return {}
    visible = environment.get("CUDA_VISIBLE_DEVICES")
    names = glob.glob("/dev/nvidia[0-9]*") if visible is None else visible.split(",")
    if not (count := len([name for name in names if name not in ("", "-1")])):
        return {}
    if count % processes:
        raise Refused(
            f"--processes {processes} cannot share the {count} GPUs of this host evenly; write --processes "
            f"{count} or a divisor of it, or choose GPUs with CUDA_VISIBLE_DEVICES"
        )
    each = count // processes
    return {LOCAL_DEVICES: ",".join(map(str, range(process * each, (process + 1) * each)))}
