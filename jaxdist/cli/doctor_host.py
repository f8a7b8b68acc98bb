"""Describes a host for jaxdist doctor: versions, drivers, devices, disk, network and data sets."""

import contextlib
import os
import platform
import re
import shutil
import socket
import subprocess
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

import psutil

from jaxdist.errors import Refused
from jaxdist.utils import host_memory, source_commit

# The host of most TFDS data sets.
HOST = "storage.googleapis.com"
SECONDS = 3.0
VARIABLES = (
    "JAX_PLATFORMS",
    "JAX_NUM_CPU_DEVICES",
    "NPROC",
    "XLA_FLAGS",
    "LIBTPU_INIT_ARGS",
    "JAX_COORDINATOR_ADDRESS",
)
ACCELERATOR_PACKAGES = r"libtpu|jax-(cuda|rocm|metal)|nvidia-(cublas|cuda-runtime|cudnn|nccl)"


def examine(workdir: Path, *, network: bool = False) -> Iterator[tuple[str, str]]:
    """Yields rows of a name and a value; changes nothing.

    Args:
      workdir: the folder of a run, which may not exist yet.
      network: whether to try `HOST`; nothing else leaves this host.
    """
    from jaxdist.data import preparing, tfds
    from jaxdist.run.record import run_folder

    yield "python", f"{platform.python_version()} on {platform.platform()}"
    yield from run_folder.versions().items()
    yield "commit", source_commit.find_commit() or "unknown"
    yield from _list_accelerator_packages()
    yield from _list_gpu_driver()
    yield from _devices()
    yield "processor", _name_processor()
    yield "cpu cores", str(os.cpu_count())
    total_bytes = psutil.virtual_memory().total
    free_bytes = host_memory.available_bytes()
    yield "host memory", f"{_size(total_bytes)}, of which {_size(free_bytes)} are free for this job"
    yield from ((name, os.environ[name]) for name in VARIABLES if name in os.environ)
    yield "port", _port()
    existing = next(p for p in (workdir, *workdir.absolute().parents) if p.exists())
    writable = "" if os.access(existing, os.W_OK) else ", not writable"
    yield "free disk", f"{_size(shutil.disk_usage(existing).free)} in {existing}{writable}"
    yield "run folder", _run(workdir)
    if network:
        answers = preparing.reachable(HOST, seconds=SECONDS)
        yield "network", f"{HOST} {'answers' if answers else 'does not answer'}"
    else:
        yield "network", f"not tried; --network connects to {HOST}"
    try:
        yield "data sets", ", ".join(tfds.prepared()) or "none prepared"
        yield "  in", str(tfds.directory())
    except Refused as error:  # TFDS_DATA_DIR may name a bucket that does not answer.
        yield "data sets", str(error)


def _list_accelerator_packages() -> list[tuple[str, str]]:
    names = {str(x.metadata["Name"]).replace("_", "-") for x in metadata.distributions()}
    return [(x, metadata.version(x)) for x in sorted(names) if re.match(ACCELERATOR_PACKAGES, x)]


def _list_gpu_driver() -> Iterator[tuple[str, str]]:
    if not shutil.which("nvidia-smi"):
        return
    command = ["nvidia-smi", "--query-gpu=driver_version,name", "--format=csv,noheader"]
    try:
        lines = subprocess.check_output(command, text=True, timeout=30).splitlines()
    except OSError, subprocess.SubprocessError:
        lines = ["nvidia-smi fails"]
    yield "NVIDIA driver", "; ".join(dict.fromkeys(lines))


def _name_processor() -> str:
    with contextlib.suppress(OSError):  # not Linux
        match = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text("utf-8"))
        if match:
            return match[1]
    return platform.machine()


def _devices() -> Iterator[tuple[str, str]]:
    import jax

    from jaxdist.utils.gpu_generations import lacks_bfloat16

    try:
        first = jax.local_devices()[0]
    except RuntimeError as error:
        yield "devices", f"none: {' '.join(str(error).split())}"
        return
    yield "devices", f"{jax.device_count()} x {first.device_kind}"
    yield "backend", first.platform
    if first.platform != "cpu":
        yield "runtime", " ".join(first.client.platform_version.split())
    if lacks_bfloat16(first):
        yield "bfloat16", "these GPUs lack it, and multiply such numbers in float32"
    yield "processes", str(jax.process_count())
    if memory := first.memory_stats():
        yield "memory of a device", _size(memory.get("bytes_limit", 0))


def _port() -> str:
    """Whether processes on this host can listen on a port, to connect to each other."""
    try:
        with socket.create_server(("127.0.0.1", 0)) as server:
            return f"can listen on loopback (tried {server.getsockname()[1]})"
    except OSError as error:
        return f"cannot listen on loopback: {error.strerror}"


def _run(folder: Path) -> str:
    from jaxdist.run.record import run_folder

    try:
        return f"{folder} is a run of {run_folder.read_record(folder)['config']}"
    except ValueError:
        return f"{folder} is not a run"


def _size(count: int) -> str:
    return f"{count / 2**30:.1f} GiB"
