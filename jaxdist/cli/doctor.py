"""jaxdist doctor: shows the environment of a run: versions, devices, disk, network, data sets."""

import itertools
import os
import platform
import shutil
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

from jaxdist.cli import accelerators, printing
from jaxdist.cli.types import FOLDER_OR_URL, LOCAL_FOLDER
from jaxdist.errors import Refused

# The host of most TFDS data sets.
HOST = "storage.googleapis.com"
SECONDS = 3.0
VARIABLES = (
    "JAX_PLATFORMS",
    "JAX_NUM_CPU_DEVICES",
    "NPROC",
    "XLA_FLAGS",
    "JAX_COORDINATOR_ADDRESS",
)


def run(
    *,
    workdir: Annotated[Path, LOCAL_FOLDER] = Path(),
    network: bool = False,
    train: bool = False,
    checkpoints: Annotated[Path | None, FOLDER_OR_URL] = None,
    use_accelerators: bool = False,
) -> int:
    """Show versions, devices, ports, disk space and data sets, and optionally test training on the devices.

    Args:
      workdir: the run folder to check; it does not need to exist yet
      network: also try to connect to storage.googleapis.com, which hosts most data sets
      train: also compare each family of algorithms with NumPy, save and resume a run, compare the attention
        kernel and a small Llama in bfloat16 with XLA's attention, and measure the bandwidth between the
        devices; this takes a minute or two, and must run on every host of a job
      checkpoints: a folder or URL that all hosts share, in which --train makes a run and removes it (default:
        the temporary folder)
      use_accelerators: open TPUs, and GPUs that are in use, as --train does; on a TPU slice, run the command
        on all hosts

    Returns:
      The exit code: 1 if a check of --train has failed.
    """
    if checkpoints and not train:
        printing.refuse("--checkpoints is for the run that --train makes: write --train as well")
    if not train:
        accelerators.choose_devices(use_accelerators=use_accelerators)
        for name, value in examine(workdir, network=network):
            printing.row(name, value)
        return 0
    from jaxdist.processes import coordinator, script

    script.initialize()
    from jaxdist.cli import doctor_train

    results = {}
    if (devices := dict(_devices())["devices"]).startswith("none"):
        raise Refused(f"there is nothing to train on; JAX reports{devices.removeprefix('none')}")
    checks = doctor_train.examine(checkpoints or Path(tempfile.gettempdir()))
    for name, value in itertools.chain(examine(workdir, network=network), checks):
        results[name] = value
        if coordinator.is_first():
            printing.row(name, value)
    failed, left = (
        ", ".join(name for name, result in results.items() if result.startswith(word))
        for word in (doctor_train.FAILED, f"{doctor_train.NOT_TRIED}:")
    )
    verdict = f"FAILED: {failed}" if failed else "all checks passed"
    if coordinator.is_first():
        except_for = f"; not tried: {left}" if left else ""
        print(f"\n{verdict}{except_for}. Paste this whole report into an issue.")
    return int(bool(failed))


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
    yield from _devices()
    yield "cpu cores", str(os.cpu_count())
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


def _devices() -> Iterator[tuple[str, str]]:
    import jax

    try:
        first = jax.local_devices()[0]
    except RuntimeError as error:
        yield "devices", f"none: {' '.join(str(error).split())}"
        return
    yield "devices", f"{jax.device_count()} x {first.device_kind}"
    yield "backend", first.platform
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
