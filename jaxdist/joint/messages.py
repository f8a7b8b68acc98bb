"""What jobs exchange as checkpoints: their displacements of each round, and now and then the outer state.

Every process writes and reads only what its devices hold, and all files are verified. In the folder that the
jobs share, messages/J/N is what job J contributes to round N, and snapshots/J/N the outer state after round N
as job J has stored it, for jobs that were away. The `extra` of each is a `Stamp`.
"""

from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

import jax

from jaxdist.checkpoint import checkpoint, checks, orbax_arrays, step_folders
from jaxdist.checkpoint.reading import read_arrays
from jaxdist.checkpoint.writing import Ready
from jaxdist.joint import rounds, stamps
from jaxdist.joint.stamps import Stamp, stamp_of
from jaxdist.storage import manifest, paths

PyTree = Any

SNAPSHOTS = "snapshots"


def snapshot_folder(root: Path, job: int) -> Path:
    """The folder of the outer states that a job has stored."""
    return root / SNAPSHOTS / str(job)


def ready(message: PyTree, stamp: Stamp) -> Ready:
    """Checks a message before it is written."""
    return checkpoint.ready(message, extra=stamp._asdict(), method="joint")


def is_written(root: Path, job: int, number: int, message: Ready) -> bool:
    """Whether a job has contributed these arrays to a round, and they are intact; else removes them.

    Earlier releases exchanged no batch statistics, so that a message may have other arrays.
    """
    folder = rounds.message_folder(root, job) / str(number)
    if not paths.exists(folder):
        return False
    if (
        not manifest.fault(folder)
        and checks.read_about(folder)["leaves"] == message.about["leaves"]
    ):
        return True
    step_folders.discard(folder)
    return False


def write(
    root: Path,
    job: int,
    number: int,
    message: Ready,
    *,
    keep: Callable[[list[int]], Collection[int]] | None = None,
    check: Callable[[], None] = lambda: None,
    moved: Callable[[], None] = lambda: None,
) -> None:
    """Writes what a job contributes to a round; a thread may do so, as it starts no program.

    Args:
      root: the folder that the jobs share.
      job: the job.
      number: of the round.
      message: the result of `ready`.
      keep: `keep(rounds)` -> the rounds whose messages of this job are kept; None: all.
      check: raises an error if the folder is another one now.
      moved: called whenever any process gets on.
    """
    folder = rounds.message_folder(root, job)
    checkpoint.write(folder, number, message, keep=keep, check=check, moved=moved, name="message")


def read(
    folder: Path, number: int, like: PyTree, *, moved: Callable[[], None] = lambda: None
) -> tuple[PyTree, Stamp]:
    """Reads a part of what a job has stored for a round.

    Args:
      folder: of its messages, or of its outer states.
      number: of the round.
      like: the wanted part, as arrays or shapes with shardings, at the same paths.
      moved: called whenever any process gets on.

    Raises:
      Refused: it is damaged or gone, or lacks this part.
    """
    leaves = orbax_arrays.named(like)
    restored = read_arrays(folder, leaves, step=number, moved=moved, partial=manifest.FORMAT)
    assert restored is not None, "a named round is read or refused"
    return jax.tree.unflatten(jax.tree.structure(like), restored.state), stamp_of(restored.extra)


def snapshots(root: Path, *, most: int) -> list[tuple[int, int]]:
    """The stored outer states of rounds up to `most` as (round, job), newest first."""
    folders = [x for x in paths.children(root / SNAPSHOTS) if x.name.isdecimal()]
    stored = [(number, int(x.name)) for x in folders for number in manifest.saved(x)]
    return sorted((place for place in stored if place[0] <= most), reverse=True)


def version_of(root: Path, job: int, number: int) -> str:
    """The version of the outer state that a job has stored after a round; empty if that is gone."""
    return stamp_of(manifest.read_extra(snapshot_folder(root, job) / str(number))).version


def oldest_needed(root: Path, number: int, *, readers: Collection[int], snapshot: int) -> int:
    """The oldest round of which a job may still need a message.

    A killed job repeats its steps since its newest checkpoint. A job that was away for longer begins with an
    outer state, and takes the outer steps since then.

    Args:
      root: the folder that the jobs share.
      number: a round to which all its members have contributed.
      readers: the jobs that may read the messages.
      snapshot: the round of the newest outer state.
    """
    before = rounds.read(root, number)
    members = {*readers} & {*(before.jobs if before else ())}
    return min([snapshot, *(stamps.of_message(root, job, number).saved for job in sorted(members))])


def prune(root: Path, job: int, oldest: int, *, check: Callable[[], None]) -> None:
    """Removes what a job has contributed to the rounds before one."""
    folder = rounds.message_folder(root, job)
    for number in manifest.saved(folder):
        if number < oldest:
            check()
            step_folders.discard(folder / str(number))
