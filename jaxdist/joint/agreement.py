"""Refuses a job that trains another experiment than the other jobs in the same folder, or another model."""

import json
import secrets
from pathlib import Path
from typing import Any

from jaxdist import limits
from jaxdist.errors import Refused
from jaxdist.joint import rounds
from jaxdist.storage import paths

RECORD = "joint.json"
# In a record: a random name of the training, which all of its jobs have. Earlier releases wrote none.
TRAINING = "training"
# In the folder of a run: the path or URL of the folder that it shares with other jobs.
PLACE = "joint_folder.txt"


def read(folder: Path) -> dict[str, Any]:
    """The record of a training in the folder that its jobs share, or in that of a run; empty if none."""
    try:
        text = paths.read(folder / RECORD)
    except FileNotFoundError:
        return {}
    try:
        known = limits.parsed_json(text, folder / RECORD)
    except ValueError:
        known = None
    if not isinstance(known, dict):
        raise Refused(f"{folder / RECORD} was not written by jaxdist: choose another folder")
    return known


def check(root: Path, facts: dict[str, Any]) -> dict[str, Any]:
    """Compares an experiment with that of the other jobs; changes nothing.

    Args:
      root: the folder that the jobs share.
      facts: what must be equal in all jobs, as JSON. What the record does not know is not compared.

    Returns:
      The record of the first job; empty if there is none.

    Raises:
      Refused: the other sites train another experiment; the message names the differences.

    Example:
      >>> import tempfile
      >>> folder = tempfile.TemporaryDirectory()
      >>> _ = record(Path(folder.name), {"steps": 100})
      >>> check(Path(folder.name), {"steps": 200})
      Traceback (most recent call last):
      jaxdist.Refused: the other sites in ... train another experiment (steps=100 there and 200 here): ...
      >>> folder.cleanup()
    """
    known = read(root)
    differing = ", ".join(
        f"{name}={known[name]!r} there and {value!r} here"
        for name, value in facts.items()
        if name in known and known[name] != value
    )
    if differing:
        raise Refused(
            f"the other sites in {root} train another experiment ({differing}): start all sites from the "
            "same config, or choose another folder"
        )
    return known


def record(
    root: Path, facts: dict[str, Any], *, more: dict[str, Any] | None = None
) -> dict[str, Any]:
    """Writes the record, with more about this job, unless another job has done so; returns the record."""
    paths.make(root)
    new = {**facts, TRAINING: secrets.token_hex(8), **(more or {})}
    paths.create(root / RECORD, json.dumps(new))
    return check(root, facts)


def check_training(root: Path, run: Path, job: int, *, is_new: bool) -> None:
    """Refuses a run that has no part in the training in a folder; changes nothing.

    A training has one run for each job, whose folder has a copy of the training's record.

    Args:
      root: the folder that the jobs share.
      run: the folder of the run.
      job: its number.
      is_new: whether the run has not begun yet.

    Raises:
      Refused: the folder has lost the training of this run, or another run has been this job.
    """
    known, mine = read(root), read(run)
    if mine and not known:
        raise Refused(
            f"{root} does not hold the training of {run}: mount its disk, or bring it back; to continue in "
            f"an empty folder, copy {run / RECORD} to it"
        )
    is_another = known.get(TRAINING) != mine.get(TRAINING) if mine else is_new
    if known and is_another and paths.children(rounds.message_folder(root, job)):
        raise Refused(
            f"site {job} of the training in {root} was another run than {run}: resume that one, or choose "
            f"another folder for a new training; if that run is lost, copy {root / RECORD} to {run}"
        )


def join(root: Path, run: Path, *, taken: int, version: str) -> None:
    """Writes to the folder of a run that it belongs to the training in a folder.

    Args:
      root: the folder that the jobs share.
      run: the folder of the run.
      taken: the rounds that the run has taken.
      version: of its outer parameters, see `rounds.Round`.

    Raises:
      Refused: the run comes from another training, as after a disk was missing, and is ahead of this one.
    """
    known, mine = read(root), read(run)
    if mine and mine.get(TRAINING) != known.get(TRAINING):
        newest = max(rounds.decided(root), default=0)
        # Without a version it would not be noticed that its outer parameters are others.
        if taken > newest or (taken and not version):
            raise Refused(
                f"{run} has taken {taken} outer steps in another training than that in {root}, which has "
                f"{newest}: to take over the model there, start this site with a new --workdir; to keep this "
                f"one, empty {root}, copy {run / RECORD} to it, and start the others with a new --workdir"
            )
    if mine != known:
        paths.write(run / RECORD, json.dumps(known))
    paths.write(run / PLACE, str(root if paths.is_remote(root) else root.absolute()))
