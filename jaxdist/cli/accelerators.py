"""Configures JAX's accelerator plugins for the commands, before JAX is imported."""

import contextlib
import glob
import logging
import os
import pkgutil
from importlib import metadata, util

from jaxdist import compat, patches

# The device files that JAX looks for (jax/_src/hardware_utils.py), and those of TPU VMs.
CHIPS = (
    "/dev/nvidia0",
    "/dev/nvidiactl",
    "/dev/dxg",
    "/dev/kfd",
    "/dev/accel*",
    "/dev/vfio/[0-9]*",
)
# The extra `aot` installs this plugin, next to libtpu, to compile for chips that this host lacks.
COMPILERS = {"jax_plugins.xla_cuda13"}


def use_cpu_without_chips() -> None:
    """Makes JAX use the CPU if this host has no accelerator, and only the plugins for AOT compilation.

    Otherwise JAX starts the plugins for these chips in every command, and they write pages of errors.
    """
    namespace = util.find_spec("jax_plugins")
    folders = (namespace.submodule_search_locations if namespace else None) or ()
    plugins = {module.name for module in pkgutil.iter_modules(folders, "jax_plugins.")}
    plugins |= {entry.value for entry in metadata.entry_points(group="jax_plugins")}
    if plugins <= COMPILERS and not any(map(glob.glob, CHIPS)):
        leave_accelerators_alone()


def leave_accelerators_alone() -> None:
    """Makes JAX use the CPU in commands that only compile."""
    os.environ["JAX_PLATFORMS"] = os.environ.get("JAX_PLATFORMS") or "cpu"


def short_plugin_errors() -> contextlib.AbstractContextManager[None]:
    """Shortens JAX's log of a plugin that cannot start to one line.

    JAX logs a traceback in every command if, for example, the CUDA plugin is installed and there is no GPU.
    """
    return patches.log_filter(compat.BACKEND_LOGGER, _without_traceback)


def _without_traceback(record: logging.LogRecord) -> bool:
    if record.exc_info:
        error = " ".join(str(record.exc_info[1]).split())
        record.msg, record.args, record.exc_info = f"{record.getMessage()}: {error}", (), None
    return True
