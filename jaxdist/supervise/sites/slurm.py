"""SLURM: a batch script with one task per node, which requeues itself."""

import re
import shlex
from collections.abc import Sequence
from pathlib import Path

from jaxdist.errors import Refused
from jaxdist.supervise import protocol
from jaxdist.supervise.sites.job import FINAL, JobSpec, folder, plain

SCRIPT = Path(__file__).with_suffix(".sh")
USES = ("name", "processes", "max_restarts", "min", "max")


def text(command: Sequence[str], job: JobSpec) -> str:
    """A batch script for `sbatch`, with one task per node.

    SLURM itself requeues the job if a node fails. If a task fails, `srun --kill-on-bad-exit` ends all tasks,
    and the script requeues the job. Like `jaxdist launch`, it limits only the failures in a row without a new
    checkpoint, so that a long run can be requeued after any number of time limits. It keeps the count in a
    file next to the job's output.

    `srun` returns the highest exit code of all tasks. If one of them refused to go on, for example because
    the disk is full, its code is in the run's folder, and the script ends the job with it. For a run behind a
    URL a folder next to the job's output takes its place.

    With `job.max` each node runs a launcher of an elastic job (`elastic.py`). If a node fails, SLURM lets the
    others go on. The run continues with them, and with those of another job that runs the same command. SLURM
    requeues the job itself if the node of this script fails, on as many nodes as are free then.

    Raises:
      Refused: the launchers of an elastic job have no folder on a disk to meet in.
    """
    if job.max and "://" in folder(command):
        raise Refused(
            f"--workdir {folder(command)}: with --min the nodes meet in the run folder; write one on a disk "
            "that they share"
        )
    afar = "://" in folder(command)
    shared = f'"${protocol.JOB_FOLDER}"' if afar else shlex.quote(folder(command))
    make = f'export {protocol.JOB_FOLDER}="$PWD/slurm-$SLURM_JOB_ID.run"\nmkdir -p {shared}/'
    parts = {
        "name": plain(job.name),
        "nodes": "\n".join(_nodes(job)),
        "restarter": protocol.RESTARTER,
        "status": shlex.join(["jaxdist", "status", folder(command), "--json"]),
        "make_folder": make + protocol.STATUS if afar else "",
        "refused": f"{shared}/{protocol.STATUS}/{protocol.REFUSED_FILE}",
        "error": f"{shared}/{protocol.ERROR}",
        "task": _task(command, job),
        "final": "|".join(map(str, (0, *FINAL))),
        "remove_folder": f"rm -r {shared}" if afar else "",
        "max_restarts": str(job.max_restarts),
    }
    # Line by line and once, so that a text of the user is never taken for a place.
    lines = (
        re.sub(r"@(\w+)@", lambda x: parts[x[1]], line)
        for line in SCRIPT.read_text("utf-8").splitlines()
    )
    return "\n".join(filter(None, lines))


def _nodes(job: JobSpec) -> list[str]:
    """The options for the nodes of a job."""
    if not job.max:
        return [f"#SBATCH --nodes={job.processes}", "#SBATCH --ntasks-per-node=1"]
    # With a number of tasks SLURM 22.05 would allocate the fewest nodes. srun starts one task on each anyway.
    return [f"#SBATCH --nodes={job.min}-{job.max}", "#SBATCH --no-kill"]


def _task(command: Sequence[str], job: JobSpec) -> str:
    """The options of srun, and what it runs on each node."""
    if not job.max:
        return f"--kill-on-bad-exit=1 {shlex.join(['jaxdist', *command])}"
    numbers = f"--min {job.min} --max {job.max} --processes 1 --max-restarts {job.max_restarts}"
    return f"--no-kill jaxdist launch {numbers} -- {shlex.join(command)}"
