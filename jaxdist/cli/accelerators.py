"""Decides whether a command uses the accelerators of its host, before JAX is imported."""

import contextlib
import glob
import os
import pkgutil
import sys
from importlib import metadata, util

from jaxdist.processes import gpu_memory
from jaxdist.utils import terminal

# The device files that JAX looks for (jax/_src/hardware_utils.py), and those of TPU VMs.
GPUS = ("/dev/nvidia0", "/dev/nvidiactl", "/dev/dxg", "/dev/kfd")
TPUS = ("/dev/accel*", "/dev/vfio/[0-9]*")
# Only programs that compute on a GPU open these. A desktop has the other device files open too.
GPU_COMPUTE_FILES = ("/dev/nvidia-uvm", "/dev/kfd")
# The extra `aot` installs this plugin, next to libtpu, to compile for chips that this host lacks.
COMPILERS = {"jax_plugins.xla_cuda13"}


def use_cpu_without_chips() -> None:
    """Makes JAX use the CPU if this host has no accelerator, and only the plugins for AOT compilation.

    Otherwise JAX starts the plugins for these chips in every command, and they write pages of errors.
    """
    if os.environ.get("JAX_PLATFORMS") or _any_exists(GPUS + TPUS):
        return
    if _list_plugins() <= COMPILERS:  # This reads the metadata of every installed package.
        leave_accelerators_alone()


def _list_plugins() -> set[str]:
    namespace = util.find_spec("jax_plugins")
    folders = (namespace.submodule_search_locations if namespace else None) or ()
    plugins = {module.name for module in pkgutil.iter_modules(folders, "jax_plugins.")}
    return plugins | {entry.value for entry in metadata.entry_points(group="jax_plugins")}


def leave_accelerators_alone() -> None:
    """Makes JAX use only the CPU, even if `JAX_PLATFORMS` names the accelerators for the trainings here."""
    if _any_exists(GPUS + TPUS) or not os.environ.get("JAX_PLATFORMS"):
        os.environ["JAX_PLATFORMS"] = "cpu"


def _leave_accelerators_to_trainings() -> bool:
    """Makes JAX use the CPU, and says so, unless this host has GPUs on which no other program computes.

    Only one process can open a TPU, and on a slice it then waits for all other hosts. On a GPU, a training
    has reserved most of the memory.

    Returns:
      Whether there are accelerators that JAX will not use.
    """
    if os.environ.get("JAX_PLATFORMS") == "cpu":
        return False
    if _any_exists(GPUS):
        process = _find_gpu_process()
        reason = f"process {process} uses a GPU" if process else ""
    elif _any_exists(TPUS) and util.find_spec("libtpu"):
        reason = "a TPU serves only one program, and only on all hosts of its slice"
    else:
        reason = ""
    if not reason:
        return False

    leave_accelerators_alone()
    message = f"jaxdist: using the CPU, because {reason}; --use-accelerators overrides this"
    terminal.print_line(message, sys.stderr)
    return True


def _any_exists(patterns: tuple[str, ...]) -> bool:
    return any(map(glob.glob, patterns))


def _find_gpu_process() -> int | None:
    """The id of another process that computes on a GPU, as far as this user may see its open files."""
    for descriptor in glob.iglob("/proc/[0-9]*/fd/*"):
        process = int(descriptor.split("/")[2])
        with contextlib.suppress(OSError):
            if os.readlink(descriptor) in GPU_COMPUTE_FILES and process != os.getpid():
                return process
    return None


def choose_devices(*, use_accelerators: bool) -> bool:
    """Applies the option `--use-accelerators`; returns whether there are accelerators that stay unused."""
    if not use_accelerators:
        return _leave_accelerators_to_trainings()

    if _any_exists(GPUS) and _find_gpu_process():
        gpu_memory.allocate_on_demand()

    from jaxdist.processes import script

    script.initialize()
    return False
