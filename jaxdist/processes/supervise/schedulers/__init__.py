"""Job scripts for clusters (`jaxdist launch --on`), with one module for each scheduler.

A script is printed and not run, so that the user can read it and pass it to gcloud, sbatch or kubectl. Under
these schedulers `jaxdist train` connects to the other processes by itself, and a restarted job resumes from
its last checkpoint. SLURM and JobSet restart a job after every exit code except 0 and those in `FINAL`, up to
`max_restarts` times.

To add a scheduler, write a module with `USES` (the options of `JobSpec` that it takes), `text(command, job)`
and `SUBMIT` (the command that reads this text), and add it to `SCHEDULERS`.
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
    JobSpec,
    check_forms,
    flag,
    hosts,
    option,
    values,
)

SCHEDULERS: dict[str, ModuleType] = {"tpu-vm": tpu_vm, "slurm": slurm, "gke-jobset": gke_jobset}
HERE = ""  # No scheduler: the job runs on this host.
USES_HERE = ("processes", "devices_per_process", "max_restarts", "min", "max", "address")
OF_TPUS = ("accelerator", "chips", "slices")  # a JobSet takes them only together with a topology
# Scripts are not restarted by default, because only the author knows whether a script can resume.
OF_SCRIPTS = {"max_restarts": 0}


def options() -> set[str]:
    """The names of all options that a scheduler or a launch on this host takes."""
    return {name for names in _uses().values() for name in names}


def _uses() -> dict[str, tuple[str, ...]]:
    return {HERE: USES_HERE, **{name: site.USES for name, site in SCHEDULERS.items()}}


def text(site: str, command: Sequence[str], given: Mapping[str, Any]) -> str:
    """The job script for a scheduler.

    Args:
      site: a key of `SCHEDULERS`.
      command: `["train", CONFIG, ...]`, or a script with its program.
      given: the options that the user has set, by the names of `JobSpec`.

    Raises:
      Refused: an option is invalid or not used by this scheduler, or the command cannot be restarted there.
    """
    check_used(site, given)
    check_forms(given)
    if children.is_script(command):
        given = {**OF_SCRIPTS, **given}
    job = JobSpec(**{name: value for name, value in given.items() if name in JobSpec._fields})
    if job.min or job.max:
        if "processes" in given:
            raise Refused(
                f"--processes {job.processes}: with --min and --max each node runs one process; leave it out"
            )
        size = world_sizes.size_of(given.get("min"), given.get("max"), None, None)
        job = job._replace(min=size.least, max=size.most)
    if job.topology and "processes" not in given:
        job = job._replace(processes=hosts(job))
    alone = [name for name in OF_TPUS if name in given and not job.topology]
    if alone and "topology" in SCHEDULERS[site].USES:
        raise Refused(
            f"--{alone[0]} applies to TPU nodes only: add --topology 4x4, or leave it out"
        )
    if job.topology and job.gpus:
        raise Refused(f"--topology {job.topology} is for TPUs: leave it out, or --gpus-per-node")
    for name in ("processes", "chips", "cpus_per_task", "slices"):
        if given.get(name, 1) < 1:
            raise Refused(f"{flag(name)} {given[name]}: expected a positive integer; write 2")
    if job.max_restarts < 0:
        raise Refused(f"--max-restarts {job.max_restarts}: expected 0 or more; write 3")
    return SCHEDULERS[site].text(command, job)


def check_used(site: str, given: Iterable[str]) -> None:
    """Rejects options that belong to other schedulers. Options of a local launch are let through.

    Raises:
      Refused: names the option and the schedulers that use it.
    """
    uses = _uses()
    for name in given:
        if name not in uses[site] and name not in uses[HERE]:
            sites = [x for x in uses if name in uses[x]]
            where = f"with --on {site}" if site else "on this host"
            used = " or ".join(f"--on {x}" if x else "without --on" for x in sites)
            raise Refused(f"{flag(name)} has no effect {where}: leave it out (it is for {used})")


def remarks(site: str, command: Sequence[str], given: Mapping[str, Any]) -> Iterator[str]:
    """Yields warnings about a job script, and then the command that submits it."""
    uses = _uses()[site]
    for name in given:
        if name not in uses:
            fixed = ": the number of its processes is fixed" if name in ("min", "max") else ""
            yield f"{flag(name)} has no effect with --on {site}{fixed}"
    if "gpus_per_node" in uses and not {"gpus_per_node", "topology"} & {*given}:
        yield "the job asks for no GPU: write --gpus-per-node 4, or 0 to train on CPUs"
    if site == "slurm" and "cpus_per_task" not in given:
        yield "the job takes whole nodes: to use a part of each, write --cpus-per-task 8 --mem 64G"
    if "image" in uses and "image" not in given:
        yield "the pods have no image: write --image with one that has jaxdist and your files"
    script = children.is_script(command)
    if script and "max_restarts" in uses and "max_restarts" not in given:
        yield "the script is not restarted: if it resumes from its checkpoints, write --max-restarts 3"
    workdir = option(command, "--workdir")
    scheme, separator, _ = workdir.partition("://")
    local = not separator or scheme in ("file", "local", "memory")
    mount, is_read_only = pod_options.mount_of(workdir, given.get("volume", ()))
    if is_read_only and not script:
        yield f"--workdir {workdir}: the volume at {mount} is read-only: remove its :ro, or choose another"
    if site == "gke-jobset" and local and not mount and not script:
        yield (
            f"--workdir {workdir or 'runs/CONFIG'}: pods share no disk, and lose their files when they end: "
            "mount a volume there with --volume CLAIM:/PATH, or write --workdir gs://BUCKET/run"
        )
    options = [
        word for name in given for text in values(given[name]) for word in (flag(name), text)
    ]
    again = shlex.join(["jaxdist", "launch", "--on", site, "--dry-run", *options, "--", *command])
    yield f"to submit it: {again} | {SCHEDULERS[site].SUBMIT}"
