"""jaxdist launch: trains in several processes on this host, or prints the job for a scheduler."""

import contextlib
import os
import shutil
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated, Any

from tyro.conf import UseAppendAction

from jaxdist import limits
from jaxdist.cli import printing, status, train
from jaxdist.cli.types import LOCAL_FOLDER, SITE
from jaxdist.processes.lifecycle import protocol
from jaxdist.processes.supervise import children, hooks, schedulers
from jaxdist.run.config import command_line
from jaxdist.storage import paths, scratch
from jaxdist.utils import terminal


def run(
    command: tuple[str, ...],
    /,
    *,
    processes: int | None = None,
    devices_per_process: int | None = None,
    max_restarts: int | None = None,
    on: Annotated[str | None, SITE] = None,
    dry_run: bool = False,
    name: str | None = None,
    zone: str | None = None,
    image: str | None = None,
    topology: str | None = None,
    accelerator: str | None = None,
    chips: int | None = None,
    min: int | None = None,
    max: int | None = None,
    address: str | None = None,
    gpus_per_node: str | None = None,
    cpus_per_task: int | None = None,
    mem: str | None = None,
    time: str | None = None,
    partition: str | None = None,
    account: str | None = None,
    log_dir: Annotated[Path | None, LOCAL_FOLDER] = None,
    http: str | None = None,
    on_event: str | None = None,
    slices: int | None = None,
    volume: UseAppendAction[tuple[str, ...]] = (),
    service_account: str | None = None,
    env: UseAppendAction[tuple[str, ...]] = (),
    secret: UseAppendAction[tuple[str, ...]] = (),
) -> int:
    """Train in several processes on this host and restart them after failures, or print a cluster job.

    Args:
      command: what to run: -- train CONFIG ..., or -- python my.py for a script that calls
        jd.processes.initialize()
      processes: the number of processes (default: the value of --max, or 2)
      devices_per_process: the number of simulated CPU devices per process (default: 1)
      max_restarts: give up after this many failures in a row without a new checkpoint (default: 3; 0 for a
        script)
      on: print a job for this kind of cluster instead of running here
      dry_run: only print the command or the manifest
      name: with --on: the name of the job or of the TPU VM
      zone: with --on tpu-vm: the zone
      image: with --on gke-jobset: the container image
      topology: with --on gke-jobset: the topology of a TPU slice, for example 4x4
      accelerator: with --topology: the accelerator label of the nodes
      chips: with --topology: the number of chips per host (default: 4)
      min: make the job elastic: it continues with as few as this many processes, and more launchers with the
        same --workdir, also on other hosts, can join at any time
      max: with --min: the largest number of processes that the run uses (default: the value of --processes)
      address: with --min: the name or address by which other hosts reach this one (default: its host name)
      gpus_per_node: with --on slurm or gke-jobset: the GPUs of each node, for example 4 or a100:4
      cpus_per_task: with --on slurm or gke-jobset: the cores of each process (default under SLURM: whole
        nodes)
      mem: with --on slurm or gke-jobset: the memory of each process, for example 64G
      time: with --on slurm: the time limit, for example 4:00:00; the run saves and is requeued before it
      partition: with --on slurm: the partition
      account: with --on slurm: the account to charge
      log_dir: write the output of each process to process_N.log in this folder
      http: serve /healthz, and /metrics for Prometheus, on a local port, or on the network with 0.0.0.0:9100
      on_event: a program with its arguments to run at each event; it gets JAXDIST_EVENT (failed, restart,
        waiting, left_out, stopped, done), JAXDIST_CAUSE, JAXDIST_STEP and JAXDIST_RUN
      slices: with --topology or --on tpu-vm: the number of TPU slices (default: 1)
      volume: with --on gke-jobset: mount a PersistentVolumeClaim, as CLAIM:/PATH or CLAIM:/PATH:ro; write
        none for a script that saves to a bucket
      service_account: with --on gke-jobset: the Kubernetes service account of the pods
      env: with --on gke-jobset or tpu-vm: an environment variable, as NAME=VALUE
      secret: with --on gke-jobset: a Kubernetes secret whose keys become environment variables

    Returns:
      The exit code.
    """
    command = _checked(command, elsewhere=bool(on))
    script = children.is_script(command)
    if script and (min is not None or max is not None):
        printing.refuse("--min and --max need train CONFIG; for a script write --processes 2")
    # Only the options that the user has written. `processes/supervise/schedulers` checks which of them a
    # scheduler uses.
    options = {
        "processes": processes,
        "devices_per_process": devices_per_process,
        "max_restarts": max_restarts,
        "name": name,
        "zone": zone,
        "image": image,
        "topology": topology,
        "accelerator": accelerator,
        "chips": chips,
        "min": min,
        "max": max,
        "address": address,
        "gpus_per_node": gpus_per_node,
        "cpus_per_task": cpus_per_task,
        "mem": mem,
        "time": time,
        "partition": partition,
        "account": account,
        "slices": slices,
        "volume": volume or None,
        "service_account": service_account,
        "env": env or None,
        "secret": secret or None,
    }
    written = {option: value for option, value in sorted(options.items()) if value is not None}
    if on:
        if log_dir or http or on_event:
            printing.refuse(
                "--log-dir, --http and --on-event are for this host; run jaxdist status RUN --http"
            )
        if not dry_run:
            printing.refuse(f"--on {on} prints what to run elsewhere: write --on {on} --dry-run")
        _print_job(on, command, written)
        return 0
    if dry_run:
        printing.refuse("--dry-run needs --on: write --on slurm --dry-run")
    schedulers.check_used(schedulers.HERE, written)
    with _set(log_dir, on_event):
        return _launch(command, written, http)


def _launch(command: Sequence[str], written: dict[str, Any], http: str | None) -> int:
    """Runs the job on this host."""
    from jaxdist.processes.supervise import launch
    from jaxdist.processes.supervise.elastic import elastic_launch, world_sizes

    limits.check(limits.PROCESSES, written.get("processes") or written.get("max", 0), "this host")
    limits.check(
        limits.WORKERS._replace(unit="processes"),
        max(written.get("min", 0), written.get("max", 0)),
        "the job",
    )
    limits.check(limits.DEVICES, written.get("devices_per_process", 0), "a process")
    size, address = None, written.get("address")
    if {"min", "max"} & {*written}:
        size = world_sizes.make_size_limits(
            *map(written.get, ("min", "max", "processes", "devices_per_process"))
        )
    elif address is not None:
        printing.refuse(f"--address {address} is for several launchers: write --min 1 --max 2")
    if children.is_script(command):
        if http is not None:
            printing.refuse(
                "--http needs train CONFIG, because a script writes no status; leave it out"
            )
        with scratch.create_folder() as folder:
            return launch.launch(command, folder, **{**schedulers.SCRIPT_DEFAULTS, **written})
    arguments = _arguments(command)
    folder = train.folder_of(config := arguments["config"], arguments["workdir"])
    with contextlib.nullcontext() if http is None else status.health_served(folder, http):
        if size is None:
            return launch.launch(command, folder, **written)
        restarts = written.get("max_restarts", 3)
        return elastic_launch.run(
            command, folder, size, max_restarts=restarts, address=address or "", config=str(config)
        )


@contextlib.contextmanager
def _set(log_dir: Path | None, hook: str | None) -> Iterator[None]:
    """Sets the environment variables for `--log-dir` and `--on-event` inside the `with` block."""
    given = {}
    if hook is not None:
        hooks.check_hook(hook)
        given[protocol.HOOK] = hook
    if log_dir is not None:
        paths.check_writable(log_dir)
        given[protocol.LOG_FOLDER] = str(log_dir.absolute())
        terminal.print_line(
            f"jaxdist launch: the output of the processes is in {log_dir}", sys.stderr
        )
    os.environ.update(given)
    try:
        yield
    finally:
        for name in given:
            del os.environ[name]


def _checked(command: tuple[str, ...], *, elsewhere: bool) -> tuple[str, ...]:
    """Checks that the command starts with `train` or a program, which may exist only on the cluster."""
    if command[:2] == ("jaxdist", "train"):
        return command[1:]
    first = command[0] if command else ""
    # For example `uv run`.
    plausible = first.startswith(("python", "/")) or command[1:2] == ("run",)
    if first != "train" and not shutil.which(first) and not (elsewhere and plausible):
        script = first if first.endswith(".py") else "my.py"
        program = "jaxdist doctor --train" if first == "doctor" else f"python {script}"
        printing.refuse(
            f"{first!r} is not a program: expected train after --, or a program; write -- train CONFIG, or "
            f"-- {program}"
        )
    return command


def _print_job(site: str, command: Sequence[str], written: dict[str, Any]) -> None:
    if not children.is_script(command):
        # The command is checked without its URLs, whose packages are needed on the cluster only.
        _arguments([word.replace("://", "/") for word in command])
    print(schedulers.render_script(site, command, written))
    for line in schedulers.list_remarks(site, command, written):
        print(f"jaxdist: {line}", file=sys.stderr)


def _arguments(command: Sequence[str]) -> dict[str, Any]:
    """Parses the arguments of `train`, so that invalid ones are rejected before any process starts."""
    words = command[1:]
    return command_line.read_with_config(train.run, words, program="jaxdist train").arguments
