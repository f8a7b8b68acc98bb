"""SLURM: a batch script with one task per node, which requeues itself."""

import re
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path

from jaxdist.errors import Refused
from jaxdist.processes.lifecycle import protocol
from jaxdist.processes.supervise import children
from jaxdist.processes.supervise.schedulers.job import (
    FINAL,
    JobSpec,
    check_name,
    find_workdir,
    format_flag,
    make_host_command,
)

SCRIPT = Path(__file__).with_suffix(".sh")
USES = ("name", "processes", "max_restarts", "min", "max")
USES += ("gpus_per_node", "cpus_per_task", "mem", "time", "partition", "account")
RESUMES = f'[ "$code" != {protocol.RESTART} ] || count=0  # It has saved, as at a time limit.'
SUBMIT = "sbatch"
MIN_MINUTES = 5  # SLURM stops a run two to three minutes before its time limit.


def render_script(command: Sequence[str], job: JobSpec) -> str:
    """A batch script for `sbatch`, with one task per node.

    SLURM itself requeues the job if a node fails. If a task fails, `srun --kill-on-bad-exit` ends all tasks,
    and the script requeues the job. Like `jaxdist launch`, it limits only the failures in a row without a new
    checkpoint, so that a long run can be requeued after any number of time limits. It keeps the count in a
    file next to the job's output. The checkpoints of a user's script are unknown, so each failure counts,
    but not the exit code 75, with which it says that it has saved.

    `srun` returns the highest exit code of all tasks. If a task refused to continue, for example because the
    disk is full, its code is in the run folder, and the script ends the job with that code. A run in object
    storage uses a folder next to the job's output instead.

    With `job.max` each node runs a launcher of an elastic job (`supervise/elastic`). If a node fails, SLURM
    lets the others continue. The run continues with them, and with those of another job that runs the same
    command. SLURM requeues the job itself if the node of this script fails, on as many nodes as are free
    then.

    Raises:
      Refused: the launchers of an elastic job have no folder on a disk to meet in, or the time is too short.
    """
    if job.time and _parse_minutes(job.time) < MIN_MINUTES:
        raise Refused(
            f"--time {job.time} is {_parse_minutes(job.time)} minutes: expected {MIN_MINUTES} or more, "
            "because a run stops two minutes before the limit; write --time 4:00:00 for four hours"
        )

    workdir = find_workdir(command)
    is_remote = "://" in workdir
    if job.max and is_remote:
        raise Refused(
            f"--workdir {workdir}: with --min the nodes meet in the run folder; write one on a disk "
            "that they share"
        )

    is_script = children.is_script(command)
    shared_folder = shlex.quote(workdir)
    make_folder = ""
    remove_folder = ""
    if is_remote and not is_script:
        shared_folder = f'"${protocol.JOB_FOLDER}"'
        make_folder = (
            f'export {protocol.JOB_FOLDER}="$PWD/slurm-$SLURM_JOB_ID.run"\n'
            f"mkdir -p {shared_folder}/{protocol.STATUS}"
        )
        remove_folder = f"rm -r {shared_folder}"

    substitutions = {
        "name": check_name(job.name),
        "nodes": "\n".join(
            f"#SBATCH {option}"
            for option in (*_list_node_options(job), *_list_resource_options(job))
        ),
        "variables": "\n".join(_list_exports(job)),
        "of_run": "",
        "resumes": RESUMES if is_script and job.max_restarts else "",
        "restarter": protocol.RESTARTER,
        "status": shlex.join(["jaxdist", "status", workdir, "--json"]),
        "make_folder": make_folder,
        "refused": f"{shared_folder}/{protocol.STATUS}/{protocol.REFUSED_FILE}",
        "error": f"{shared_folder}/{protocol.ERROR}",
        "task": _format_srun_arguments(command, job),
        "final": "|".join(map(str, (0, *FINAL))),
        "remove_folder": remove_folder,
        "max_restarts": str(job.max_restarts),
    }

    lines = []
    for line in SCRIPT.read_text("utf-8").splitlines():
        if is_script and line.startswith("@of_run@"):
            continue
        # The template is filled in one pass, so that a user's text is never taken for a placeholder.
        lines.append(re.sub(r"@(\w+)@", lambda match: substitutions[match[1]], line))
    return "\n".join(filter(None, lines))


def _list_node_options(job: JobSpec) -> list[str]:
    """The options for the nodes of a job."""
    if not job.max:
        return [f"--nodes={job.processes}", "--ntasks-per-node=1"]
    # Given a task count, SLURM 22.05 would allocate the minimum number of nodes. srun starts one task on
    # each.
    return [f"--nodes={job.min}-{job.max}", "--no-kill"]


def _list_resource_options(job: JobSpec) -> list[str]:
    """The options for what a job needs. Without any, SLURM gives a task one core and no GPU."""
    options = []
    memory = job.mem
    if not job.cpus_per_task:
        options.append("--exclusive")
        memory = job.mem or "0"  # 0 asks for all the memory of a node.
    if job.gpus:
        options.append(f"--gpus-per-node={job.gpus_per_node}")

    values = {
        "cpus_per_task": job.cpus_per_task,
        "mem": memory,
        "time": job.time,
        "partition": job.partition,
        "account": job.account,
    }
    return options + [f"{format_flag(name)}={value}" for name, value in values.items() if value]


def _list_exports(job: JobSpec) -> Iterator[str]:
    if job.cpus_per_task:
        yield "# The srun of SLURM 22.05 does not inherit this option."
        yield 'export SRUN_CPUS_PER_TASK="$SLURM_CPUS_PER_TASK"'
    if job.max:
        yield "# Empty: JAX takes the GPUs of a node. Without the variable jaxdist launch trains on CPUs."
        yield 'export JAX_PLATFORMS="${JAX_PLATFORMS-}"'


def _parse_minutes(time: str) -> int:
    """The whole minutes of a time limit.

    >>> [_parse_minutes(time) for time in ("90", "4:30", "4:00:00", "1-2", "1-2:30")]
    [90, 4, 240, 1560, 1590]
    """
    days, _, rest = time.rpartition("-")
    numbers = [*map(int, rest.split(":"))]
    starts_with_hours = bool(days) or len(numbers) == 3
    hours = numbers.pop(0) if starts_with_hours else 0
    minutes = numbers[0] if numbers else 0
    return (int(days or 0) * 24 + hours) * 60 + minutes


def _format_srun_arguments(command: Sequence[str], job: JobSpec) -> str:
    """The options of srun, and what it runs on each node."""
    if not job.max:
        return f"--kill-on-bad-exit=1 {shlex.join(make_host_command(command))}"
    numbers = f"--min {job.min} --max {job.max} --processes 1 --max-restarts {job.max_restarts}"
    # With --cpus-per-task on whole nodes srun would start as many tasks as there are cores for.
    return f"--no-kill --ntasks-per-node=1 jaxdist launch {numbers} -- {shlex.join(command)}"
