"""The attempts of an elastic job: the leader publishes in a file which processes each launcher runs."""

import json
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from jaxdist.processes.lifecycle import heartbeats, protocol
from jaxdist.storage import atomic, file_lock, json_fields, manifest, run_files


class Attempt(NamedTuple):
    """What the launchers of a job have to do now.

    An attempt is first published without ranks. Each launcher then ends its processes of the previous
    attempt, and reports that. The leader publishes it again with ranks, and the launchers start their
    processes.

    Attributes:
      job: identifies the job.
      number: number of restarts so far.
      ranks: by launcher, its first process and its number of processes.
      address: HOST:PORT of process 0.
      step: the newest checkpoint at the start, or -1 if there is none.
      stop: why all processes are to save and stop; empty while they train.
      code: the exit code of the job, once it is over.
      cause: how the job has ended.
    """

    job: str
    number: int
    ranks: Mapping[str, tuple[int, int]]
    address: str = ""
    step: int = -1
    stop: str = ""
    code: int | None = None
    cause: str = ""

    @property
    def processes(self) -> int:
        """The number of processes of all launchers."""
        return sum(count for _, count in self.ranks.values())

    @property
    def key(self) -> tuple[str, int]:
        """Identifies the attempt."""
        return self.job, self.number


def rendezvous_dir(folder: Path) -> Path:
    """The folder through which the launchers of a run find each other."""
    return run_files.status_folder(folder) / protocol.LAUNCHERS


def publish(folder: Path, attempt: Attempt) -> Attempt:
    """Writes an attempt for all launchers, and returns it.

    Raises:
      OSError: the file could not be written.
    """
    file = rendezvous_dir(folder) / protocol.ATTEMPT
    with atomic.replacing(file, durable=False, suffix=f".{file_lock.TOKEN}") as handle:
        handle.write(json.dumps({**attempt._asdict(), "ranks": dict(attempt.ranks)}).encode())
    return attempt


def read(folder: Path) -> Attempt | None:
    """The last attempt that was published; None if there is none, or its file is damaged."""
    text = heartbeats.read_text(rendezvous_dir(folder) / protocol.ATTEMPT, manifest.JSON_BYTES)
    record = heartbeats.parse_record(text)
    fields = {"job": str, "number": int, "address": str, "stop": str, "cause": str}
    if not json_fields.has_fields(record, fields):
        return None

    step = record.get("step")
    code = record.get("code")
    if not isinstance(step, int) or not isinstance(code, int | None):
        return None
    ranks = record.get("ranks")
    if not isinstance(ranks, dict) or not all(map(_is_range, ranks.values())):
        return None

    ranks = {token: (first_rank, count) for token, (first_rank, count) in ranks.items()}
    return Attempt(**json_fields.select_fields(record, fields), ranks=ranks, step=step, code=code)


def _is_range(value: object) -> bool:
    return isinstance(value, list) and len(value) == 2 and all(isinstance(n, int) for n in value)


def errors_folder(folder: Path, number: int) -> Path:
    """The folder for the errors of an attempt, which all its processes share."""
    return rendezvous_dir(folder) / f"errors.{number}"


def make_errors_folder(folder: Path, number: int) -> None:
    """Makes the folder for the errors of an attempt, and removes those of earlier ones."""
    for old_folder in rendezvous_dir(folder).glob("errors.*"):
        shutil.rmtree(old_folder, ignore_errors=True)
    errors_folder(folder, number).mkdir(exist_ok=True)
