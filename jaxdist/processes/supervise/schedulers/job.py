"""The options of `jaxdist launch --on SITE` and their checks."""

import math
import re
from collections.abc import Mapping, Sequence
from pathlib import PurePath
from typing import NamedTuple

from jaxdist.errors import Refused
from jaxdist.processes.lifecycle import protocol
from jaxdist.processes.supervise import children
from jaxdist.storage import home

PORT = 1234  # The port of the coordinator. Each pod has its own ports, so any number works.
# Exit codes after which a scheduler does not restart. 1 is not among them: it means a value that is not
# finite, but Python also exits with 1 after other errors, and a scheduler cannot tell them apart.
FINAL = tuple(code for code in protocol.REFUSED if code != protocol.NOT_FINITE)
CHIPS = (4, 2, 1)  # The possible numbers of chips per host, the largest first.
MAX_NAME_LENGTH = 40
NO_VOLUME = "none"  # As a volume, it declares that a script keeps its results elsewhere.
OBJECT_NAME = r"[a-z\d]([a-z\d-]*[a-z\d])?(\.[a-z\d]([a-z\d-]*[a-z\d])?)*"  # in Kubernetes
# For each option: a pattern for its text, what is expected, and an example. No option that goes into a shell
# script may have a line break.
FORMS = {
    "gpus_per_node": (
        r"([\w.-]+:)?(0|[1-9]\d*)",
        "a number, or a type and a number",
        "4, or a100:4",
    ),
    "mem": (r"[1-9]\d*[MGT]", "a number with M, G or T", "64G"),
    "time": (r"(\d+-)?\d+(:\d+){0,2}", "minutes, H:MM:SS or D-H:MM:SS", "4:00:00"),
    "partition": (r"[\w.,+-]+", "a name, or several with commas", "gpu"),
    "account": (r"[\w.@+-]+", "a name", "my-lab"),
    "volume": (
        rf"{OBJECT_NAME}:/[^:/][^:]*(:ro)?|{NO_VOLUME}",
        "a PersistentVolumeClaim, an absolute path and optionally ro",
        "my-claim:/data",
    ),
    "service_account": (OBJECT_NAME, "the name of a Kubernetes service account", "trainer"),
    "env": (r"(?s)[A-Za-z_]\w*=.*", "NAME=VALUE", "HF_HOME=/data/cache"),
    "secret": (OBJECT_NAME, "the name of a Kubernetes secret", "hugging-face"),
}


class JobSpec(NamedTuple):
    """The options of a job on a cluster.

    Attributes:
      name: name of the job, or of the TPU VM.
      processes: number of hosts, with one process each.
      max_restarts: number of restarts; under SLURM only failures in a row without a new checkpoint count.
      zone: zone of the TPU VM.
      image: container image with jaxdist installed.
      topology: topology of the TPU slice, for example "4x4"; empty: no TPUs.
      accelerator: label of the TPU nodes.
      chips: TPU chips per host.
      min: the job continues with fewer processes, down to this number; 0: it needs all of them.
      max: the most processes of such a job.
      gpus_per_node: the GPUs of each host, perhaps with their type: "4", "a100:4".
      cpus_per_task: the cores of each process. None takes whole nodes under SLURM.
      mem: the memory of each process, for example "64G".
      time: the time limit, as SLURM writes it.
      partition: the SLURM partition.
      account: the SLURM account.
      slices: the number of TPU slices, each with this topology and `processes` hosts.
      volume: the PersistentVolumeClaims of the pods, each as "CLAIM:/PATH" or "CLAIM:/PATH:ro".
      service_account: the Kubernetes service account of the pods.
      env: their environment variables, each as "NAME=VALUE".
      secret: the Kubernetes secrets whose keys become environment variables.
    """

    name: str = "jaxdist"
    processes: int = 2
    max_restarts: int = 3
    zone: str = "ZONE"
    image: str = "IMAGE"
    topology: str = ""
    accelerator: str = "tpu-v5-lite-podslice"
    chips: int = 4
    min: int = 0
    max: int = 0
    gpus_per_node: str = "0"
    cpus_per_task: int | None = None
    mem: str = ""
    time: str = ""
    partition: str = ""
    account: str = ""
    slices: int = 1
    volume: tuple[str, ...] = ()
    service_account: str = ""
    env: tuple[str, ...] = ()
    secret: tuple[str, ...] = ()

    @property
    def gpus(self) -> int:
        """The number of GPUs of each host."""
        return int(self.gpus_per_node.rpartition(":")[2])


def format_flag(name: str) -> str:
    """An option as the user writes it.

    >>> format_flag("max_restarts")
    '--max-restarts'
    """
    return f"--{name.replace('_', '-')}"


def check_forms(options: Mapping[str, object]) -> None:
    """Rejects options whose text does not match `FORMS`."""
    for name, (pattern, expected, example) in FORMS.items():
        for text in list_values(options.get(name, ())):
            if not re.fullmatch(pattern, text, re.ASCII):
                raise Refused(
                    f"{format_flag(name)} {text!r}: expected {expected}; write {format_flag(name)} {example}"
                )


def list_values(value: object) -> tuple[str, ...]:
    """The text of an option for each time that it was written."""
    if isinstance(value, tuple):
        return value
    return (str(value),)


def make_host_command(command: Sequence[str]) -> list[str]:
    """What each host runs.

    >>> make_host_command(["train", "a.py"]), make_host_command(["python", "my.py"])
    (['jaxdist', 'train', 'a.py'], ['python', 'my.py'])
    """
    if children.is_script(command):
        return list(command)
    return ["jaxdist", *command]


def find_option(command: Sequence[str], name: str) -> str:
    """The last value of an option in a command, or an empty text if it has none.

    >>> find_option(["train", "c.py", "--workdir=a", "--workdir", "b"], "--workdir")
    'b'
    """
    value = ""
    for word, next_word in zip(command, [*command[1:], ""], strict=True):
        if word == name:
            value = next_word
        elif word.startswith(f"{name}="):
            value = word.removeprefix(f"{name}=")
    return value


def find_workdir(command: Sequence[str]) -> str:
    """The run folder or URL of a `train` command.

    >>> find_workdir(["train", "configs/a.py"]), find_workdir(["train", "a.py", "--workdir", "gs://b/run"])
    ('runs/a', 'gs://b/run')
    """
    config = next((word for word in command[1:] if word.endswith(".py")), "")
    workdir = find_option(command, "--workdir") or f"runs/{PurePath(config).stem}"
    if workdir.startswith("~"):  # A shell does not expand ~ inside the quotes of a script.
        return str(home.expand_home(workdir))
    return workdir


def check_first_attempt(command: Sequence[str]) -> None:
    """Rejects the values of `--resume` with which every restart of the job would fail or lose the run."""
    if children.is_script(command):
        return
    resume = find_option(command, "--resume")
    if resume in ("never", "overwrite"):
        consequence = "rejected" if resume == "never" else "overwritten"
        raise Refused(
            f"--resume {resume}: a pod does not know whether it was restarted, and a restarted run would be "
            f"{consequence}; choose a new --workdir and leave the option out"
        )


def _count_chips(job: JobSpec) -> int:
    """The number of chips of a topology."""
    if not re.fullmatch(r"[1-9]\d*(x[1-9]\d*)+", job.topology):
        raise Refused(f"--topology {job.topology!r}: expected counts of chips; write 4x4")
    return math.prod(map(int, job.topology.split("x")))


def count_hosts(job: JobSpec) -> int:
    """The number of hosts of a topology, at least one; `check_chips` rejects invalid topologies."""
    return max(_count_chips(job) // max(job.chips, 1), 1)


def check_chips(job: JobSpec) -> None:
    """Rejects a topology whose number of chips does not match the hosts."""
    if not job.topology:
        return
    count = _count_chips(job)
    if count != job.processes * job.chips:
        chips = next(n for n in (job.chips, *CHIPS) if count % n == 0)
        suggestion = f"--processes {count // chips}"
        if chips != job.chips:
            suggestion += f" --chips {chips}"
        raise Refused(
            f"--topology {job.topology} has {count} chips, but --processes {job.processes} of --chips "
            f"{job.chips} are {job.processes * job.chips}; write {suggestion}"
        )


def check_name(name: str) -> str:
    """Checks that a name is valid in Kubernetes and needs no quoting in a shell; returns it.

    Raises:
      Refused: the name is invalid.
    """
    if not re.fullmatch(r"[a-z]([a-z0-9-]*[a-z0-9])?", name) or len(name) > MAX_NAME_LENGTH:
        raise Refused(
            f"--name {name!r}: expected at most {MAX_NAME_LENGTH} lower-case letters, digits and hyphens, "
            "a letter first; write --name demo"
        )
    return name
