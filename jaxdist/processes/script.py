"""What a user's script needs to run in several processes: `initialize` and `print_once`."""

from typing import Any

import jax

from jaxdist.errors import Refused
from jaxdist.processes import coordinator, threads
from jaxdist.processes.lifecycle import environment, exits, protocol


def initialize() -> None:
    """Connects the processes that run this script, so that they train one model on the devices of all.

    Call it before the script makes an array or asks for devices. It finds the other processes as `jaxdist
    train` does: under `jaxdist launch -- python my.py`, SLURM, MPI, Kubernetes and on TPU slices, or by
    `JAX_COORDINATOR_ADDRESS`, `JAX_NUM_PROCESSES` and `JAX_PROCESS_ID`. A single process continues alone, and
    a second call does nothing. Afterwards `jax.process_index()` tells the processes apart, and
    `jd.processes.print_once` prints in only one of them.

    An exception that the script does not catch then ends its process at once, without the functions of
    `atexit`: JAX would wait there for the others, which wait in their next step. As after
    `jax.distributed.initialize`, SIGTERM is only a notice: `jd.train` saves and stops, and a loop of your own
    can ask `jax.experimental.multihost_utils.reached_preemption_sync_point(step)`.

    Raises:
      Refused: there are other processes, and JAX has been used already or a variable is missing.

    Example:
      >>> import jax, jaxdist as jd
      >>> jd.processes.initialize()
      >>> jax.process_index(), jax.process_count()
      (0, 1)
    """
    if coordinator.is_connected():
        return

    if coordinator.join():
        exits.choose_exit_code_of_script(has_peers=True)
    else:
        variable = _find_ignored_cluster_variable()
        if variable:
            raise Refused(
                f"{variable}, but JAX has been used already, and can no longer connect: "
                f"{coordinator.INITIALIZE_FIRST}"
            )

    threads.size_pool()


def print_once(*values: object, **options: Any) -> None:
    """Like `print`, but in the first process only. All processes call it.

    Its arguments are computed in every process. So unlike the body of `if jax.process_index() == 0:`, they
    may be the results of programs in which all processes must take part.

    Example:
      >>> import jaxdist as jd
      >>> jd.processes.print_once("accuracy", 0.97)
      accuracy 0.97
    """
    if coordinator.is_connected():
        is_first = coordinator.is_first()
    else:  # Without a coordinator, only their devices tell the hosts of a TPU slice apart.
        is_first = jax.devices()[0] in jax.local_devices()
    if is_first:
        print(*values, **options)


def check_not_alone() -> None:
    """Rejects a process that is one of several, and does not see the others."""
    variable = _find_ignored_cluster_variable()
    # The hosts of a TPU slice see each other in any case.
    if variable and jax.process_count() == 1:
        raise Refused(
            f"{variable}, but this process is not connected to others, and would train a model of its own: "
            f"{coordinator.INITIALIZE_FIRST}; if it is meant to be alone, set {protocol.PROCESS_COUNT}=1"
        )


def _find_ignored_cluster_variable() -> str:
    """The variable that shows there are other processes; empty if none does or this one is connected."""
    if coordinator.is_connected():
        return ""
    return environment.find_cluster_variable()
