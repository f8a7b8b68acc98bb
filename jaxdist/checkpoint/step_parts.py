"""Writes a multi-process checkpoint: each process its part, and process 0 the index and the manifest.

On a disk all processes write to one unfinished folder, which is renamed at the end. In object storage each
process writes to a temporary folder of its host, and uploads it from there; the manifest is the last object.
"""

import base64
import json
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

import jax

from jaxdist.checkpoint import chunk_files, orbax_folders
from jaxdist.errors import Refused
from jaxdist.storage import atomic, manifest, paths, transfers

STATE = "state"


def deliver(folder: Path, path: Path, *, heartbeat: Callable[[], None]) -> dict[str, Any]:
    """Checksums the checkpoint files of this process, and uploads them if the folder is remote.

    Args:
      folder: the folder of the unfinished step. On a disk all processes share it, and for a URL each has its
        own.
      path: where the finished step will be.
      heartbeat: called whenever the work makes progress.

    Returns:
      The part as JSON: its `files`, with size and checksum. For a URL also the `index` of its arrays.
    """
    state = folder / STATE
    heartbeat()
    if not paths.is_remote(path):
        names = orbax_folders.files_of(state, jax.process_index())
        return {"files": _listing(folder, names, heartbeat)}
    orbax_folders.merge_parts(state)
    # The indexes of the parts are not needed any more.
    nodes = {f"{orbax_folders.NODES}/{x.name}" for x in paths.children(state / orbax_folders.NODES)}
    files = _listing(folder, {*chunk_files.stored(state).values()} - {""} | nodes, heartbeat)
    transfers.upload(folder, path, files, heartbeat=heartbeat)
    index = (state / orbax_folders.INDEX).read_bytes()
    return {"files": files, "index": base64.b64encode(index).decode()}


def _listing(folder: Path, names: Iterable[str], heartbeat: Callable[[], None]) -> manifest.Listing:
    return manifest.listing(
        folder, [f"{STATE}/{name}" for name in sorted(names)], heartbeat=heartbeat
    )


def commit(
    folder: Path,
    path: Path,
    parts: Sequence[dict[str, Any]],
    about: dict[str, Any],
    *,
    assert_lock_held: Callable[[], None],
    heartbeat: Callable[[], None],
) -> None:
    """Completes a step on process 0, when all processes have written their parts.

    Args:
      folder: see `deliver`.
      path: see `deliver`.
      parts: the results of `deliver`, ordered by process.
      about: the metadata of the step.
      assert_lock_held: called before the step is committed; see `checkpoint.write`.
      heartbeat: see `deliver`.
    """
    state, remote = folder / STATE, paths.is_remote(path)
    listed = {name: entry for part in parts for name, entry in part["files"].items()}
    if not remote:
        _check_shared(folder, parts)
        orbax_folders.merge_parts(state)
    elif others := parts[1:]:
        nodes = f"{STATE}/{orbax_folders.NODES}/"
        transfers.download(
            path, folder, [name for part in others for name in part["files"] if nodes in name]
        )
        orbax_folders.merge_indexes(state, [base64.b64decode(part["index"]) for part in others])
    (folder / "about").mkdir()
    paths.write(folder / "about" / "metadata", json.dumps(about))
    common = manifest.files(folder).keys() - listed.keys()
    if remote:
        common = {name for name in common if not name.startswith(f"{STATE}/{orbax_folders.PARTS}")}
    common = manifest.listing(folder, sorted(common), heartbeat=heartbeat)
    if remote:
        transfers.upload(folder, path, common, heartbeat=heartbeat)
    assert_lock_held()
    manifest.write(path if remote else folder, {**listed, **common})
    if not remote:
        folder.rename(path)
        atomic.sync_folder(path.parent)


def _check_shared(folder: Path, parts: Sequence[dict[str, Any]]) -> None:
    """Rejects a step of which some process has written its part onto a disk of its own."""
    for process, part in enumerate(parts):
        name = next(iter(part["files"]), None)
        if name is not None and not (folder / name).exists():
            raise Refused(
                f"process {process} has written its part of the checkpoint where process 0 does not see it: "
                f"expected a folder that all hosts share, not {folder.parent}; write gs://BUCKET/FOLDER, or "
                "a path that all hosts mount"
            )
