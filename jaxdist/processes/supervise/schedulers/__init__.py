"""Job scripts for clusters (`jaxdist launch --on`), with one module for each scheduler.

A script is printed and not run, so that the user can read it and pass it to gcloud, sbatch or kubectl. Under
these schedulers `jaxdist train` connects to the other processes by itself, and a restarted job resumes from
its last checkpoint. SLURM and JobSet restart a job after every exit code except 0 and those in `FINAL`, up to
`max_restarts` times.

To add a scheduler, write a module with `USES` (the options of `JobSpec` that it takes),
`render_script(command, job)` and `SUBMIT` (the command that reads this script), and add it to `SCHEDULERS`.
"""

import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from types import ModuleType
from typing import Any

from jaxdist.errors import Refused
from jaxdist.processes.supervise import children
from jaxdist.processes.supervise.elastic import world_sizes
from jaxdist.processes.supervise.schedulers import gke_jobset, pod_options, slurm, tpu_vm
from jaxdist.processes.supervise.schedulers.job import FINAL as FINAL
from jaxdist.processes.supervise.schedulers.job import (
    NO_VOLUME,
    JobSpec,
    check_forms,
    count_hosts,
    find_option,
    format_flag,
    list_values,
)
from jaxdist.utils.credentials import conceal_text, is_secret

SCHEDULERS: dict[str, ModuleType] = {"tpu-vm": tpu_vm, "slurm": slurm, "gke-jobset": gke_jobset}
HERE = ""  # No scheduler: the job runs on this host.
LOCAL_OPTIONS = ("processes", "devices_per_process", "max_restarts", "min", "max", "address")
# A JobSet takes these options only together with a topology.
TPU_OPTIONS = ("accelerator", "chips", "slices")
# Scripts are not restarted by default, because only the author knows whether a script can resume.
SCRIPT_DEFAULTS = {"max_restarts": 0}


def list_options() -> set[str]:
    """The names of all options that a scheduler or a launch on this host takes."""
    return {name for names in _list_supported_options().values() for name in names}


def _list_supported_options() -> dict[str, tuple[str, ...]]:
    return {HERE: LOCAL_OPTIONS, **{name: scheduler.USES for name, scheduler in SCHEDULERS.items()}}


def render_script(scheduler: str, command: Sequence[str], user_options: Mapping[str, Any]) -> str:
    """The job script for a scheduler.

    Args:
      scheduler: a key of `SCHEDULERS`.
      command: `["train", CONFIG, ...]`, or a script with its program.
      user_options: the options that the user has set, by the names of `JobSpec`.

    Raises:
      Refused: an option is invalid or not used by this scheduler, or the command cannot be restarted there.
    """
    check_used(scheduler, user_options)
    check_forms(user_options)
    if children.is_script(command):
        user_options = {**SCRIPT_DEFAULTS, **user_options}

    job = _make_job(user_options)
    _check_job(scheduler, job, user_options)
    script = SCHEDULERS[scheduler].render_script(command, job)
    if scheduler == "gke-jobset" and children.is_script(command):
        _check_script_can_save(user_options.get("volume", ()))
    elif scheduler == "gke-jobset":
        _check_workdir_of_pods(find_option(command, "--workdir"), job.volume)
    return script


def _make_job(user_options: Mapping[str, Any]) -> JobSpec:
    """Completes the user's options with the numbers of processes that follow from them."""
    job = JobSpec(
        **{name: value for name, value in user_options.items() if name in JobSpec._fields}
    )
    job = job._replace(volume=tuple(x for x in job.volume if x != NO_VOLUME))
    if job.min or job.max:
        if "processes" in user_options:
            raise Refused(
                f"--processes {job.processes}: with --min and --max each node runs one process; leave it out"
            )
        size = world_sizes.make_size_limits(
            user_options.get("min"), user_options.get("max"), None, None
        )
        job = job._replace(min=size.min_processes, max=size.max_processes)
    if job.topology and "processes" not in user_options:
        job = job._replace(processes=count_hosts(job))
    return job


def _check_job(scheduler: str, job: JobSpec, user_options: Mapping[str, Any]) -> None:
    stray_options = [name for name in TPU_OPTIONS if name in user_options and not job.topology]
    if stray_options and "topology" in SCHEDULERS[scheduler].USES:
        raise Refused(
            f"--{stray_options[0]} applies to TPU nodes only: add --topology 4x4, or leave it out"
        )
    if job.topology and job.gpus:
        raise Refused(f"--topology {job.topology} is for TPUs: leave it out, or --gpus-per-node")
    for name in ("processes", "chips", "cpus_per_task", "slices"):
        if user_options.get(name, 1) < 1:
            raise Refused(
                f"{format_flag(name)} {user_options[name]}: expected a positive integer; write 2"
            )
    for name, _, value in (assignment.partition("=") for assignment in job.env):
        if is_secret(name, value) or conceal_text(value) != value:
            fix = "put it into a file on each host"
            if "secret" in SCHEDULERS[scheduler].USES:
                fix = f"run kubectl create secret generic NAME with {name}, and write --secret NAME"
            raise Refused(
                f"--env {name}: the job would show a password or a token to others; {fix}"
            )
    if job.max_restarts < 0:
        raise Refused(f"--max-restarts {job.max_restarts}: expected 0 or more; write 3")


def check_used(scheduler: str, user_options: Iterable[str]) -> None:
    """Rejects options that belong to other schedulers. Options of a local launch are let through.

    Raises:
      Refused: names the option and the schedulers that use it.
    """
    supported_options = _list_supported_options()
    for name in user_options:
        if name not in supported_options[scheduler] and name not in supported_options[HERE]:
            target = f"with --on {scheduler}" if scheduler else "on this host"
            alternatives = " or ".join(
                f"--on {other}" for other in supported_options if name in supported_options[other]
            )
            raise Refused(
                f"{format_flag(name)} has no effect {target}: leave it out (it is for {alternatives})"
            )


def list_remarks(
    scheduler: str, command: Sequence[str], user_options: Mapping[str, Any]
) -> Iterator[str]:
    """Yields warnings about a job script, and then the command that submits it."""
    supported_options = _list_supported_options()[scheduler]
    for name in user_options:
        if name not in supported_options:
            warning = f"{format_flag(name)} has no effect with --on {scheduler}"
            if name in ("min", "max"):
                warning += ": the number of its processes is fixed"
            yield warning

    if (
        "gpus_per_node" in supported_options
        and "gpus_per_node" not in user_options
        and "topology" not in user_options
    ):
        yield "the job asks for no GPU: write --gpus-per-node 4, or 0 to train on CPUs"
    if scheduler == "slurm" and "cpus_per_task" not in user_options:
        yield "the job takes whole nodes: to use a part of each, write --cpus-per-task 8 --mem 64G"
    if "image" in supported_options and "image" not in user_options:
        yield "the pods have no image: write --image with one that has jaxdist and your files"

    if (
        children.is_script(command)
        and "max_restarts" in supported_options
        and "max_restarts" not in user_options
    ):
        yield "the script is not restarted: if it resumes from its checkpoints, write --max-restarts 3"

    arguments = ["jaxdist", "launch", "--on", scheduler, "--dry-run"]
    for name in user_options:
        for value in list_values(user_options[name]):
            arguments += [format_flag(name), value]
    arguments += ["--", *command]
    yield f"to submit it: {shlex.join(arguments)} | {SCHEDULERS[scheduler].SUBMIT}"


def _check_script_can_save(volumes: Sequence[str]) -> None:
    """Only the author of a script knows where it saves."""
    if all(volume.endswith(":ro") for volume in volumes):
        raise Refused(
            "pods lose their files when they end: mount the script's folder with --volume CLAIM:/PATH, or "
            f"write --volume {NO_VOLUME} if it saves to a bucket"
        )


def _check_workdir_of_pods(workdir: str, volumes: Sequence[str]) -> None:
    mount, is_read_only = pod_options.find_mount(workdir, volumes)
    if is_read_only:
        raise Refused(
            f"--workdir {workdir}: the volume at {mount} is read-only: remove its :ro, or choose another"
        )

    scheme, separator, _ = workdir.partition("://")
    is_local = not separator or scheme in ("file", "local", "memory")
    if is_local and not mount:
        raise Refused(
            f"--workdir {workdir or 'runs/CONFIG'}: pods share no disk, and lose their files when they end: "
            "mount a volume there with --volume CLAIM:/PATH, or write --workdir gs://BUCKET/run"
        )
