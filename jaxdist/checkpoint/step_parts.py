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


def publish_part(
    folder: Path, destination: Path, *, heartbeat: Callable[[], None]
) -> dict[str, Any]:
    """Checksums the checkpoint files of this process, and uploads them if the folder is remote.

    Args:
      folder: the folder of the unfinished step. On a disk all processes share it, and for a URL each has its
        own.
      destination: where the finished step will be.
      heartbeat: called whenever the work makes progress.

    Returns:
      The part as JSON: its `files`, with size and checksum. For a URL also the `index` of its arrays.
    """
    state_folder = folder / STATE
    heartbeat()
    if not paths.is_remote(destination):
        names = orbax_folders.list_process_files(state_folder, jax.process_index())
        return {"files": _checksum_state_files(folder, names, heartbeat)}

    orbax_folders.merge_parts(state_folder)
    # The indexes of the parts are not needed any more.
    nodes = {
        f"{orbax_folders.NODES}/{x.name}"
        for x in paths.children(state_folder / orbax_folders.NODES)
    }
    data_files = set(chunk_files.locate_chunks(state_folder).values()) - {""}
    files = _checksum_state_files(folder, data_files | nodes, heartbeat)
    transfers.upload(folder, destination, files, heartbeat=heartbeat)
    index = (state_folder / orbax_folders.INDEX).read_bytes()
    return {"files": files, "index": base64.b64encode(index).decode()}


def _checksum_state_files(
    folder: Path, names: Iterable[str], heartbeat: Callable[[], None]
) -> manifest.Listing:
    return manifest.checksum_files(
        folder, [f"{STATE}/{name}" for name in sorted(names)], heartbeat=heartbeat
    )


def commit(
    folder: Path,
    destination: Path,
    parts: Sequence[dict[str, Any]],
    metadata: dict[str, Any],
    *,
    assert_lock_held: Callable[[], None],
    heartbeat: Callable[[], None],
) -> None:
    """Completes a step on process 0, when all processes have written their parts.

    Args:
      folder: see `publish_part`.
      destination: see `publish_part`.
      parts: the results of `publish_part`, ordered by process.
      metadata: the metadata of the step.
      assert_lock_held: called before the step is committed; see `checkpoint.write`.
      heartbeat: see `publish_part`.
    """
    is_remote = paths.is_remote(destination)
    part_files = {name: entry for part in parts for name, entry in part["files"].items()}
    if is_remote:
        _merge_uploaded_indexes(folder, destination, parts[1:])
    else:
        _check_shared(folder, parts)
        orbax_folders.merge_parts(folder / STATE)

    (folder / "about").mkdir()
    paths.write(folder / "about" / "metadata", json.dumps(metadata))
    common_names = manifest.list_files(folder).keys() - part_files.keys()
    if is_remote:
        parts_prefix = f"{STATE}/{orbax_folders.PARTS}"
        common_names = {name for name in common_names if not name.startswith(parts_prefix)}
    common_files = manifest.checksum_files(folder, sorted(common_names), heartbeat=heartbeat)

    # The manifest commits a step in object storage, and the rename commits it on a disk.
    if is_remote:
        transfers.upload(folder, destination, common_files, heartbeat=heartbeat)
        assert_lock_held()
        manifest.write(destination, part_files | common_files)
    else:
        assert_lock_held()
        manifest.write(folder, part_files | common_files)
        folder.rename(destination)
        atomic.sync_folder(destination.parent)


def _merge_uploaded_indexes(
    folder: Path, destination: Path, other_parts: Sequence[dict[str, Any]]
) -> None:
    """Adds the arrays that the other processes have uploaded to the index of process 0."""
    if not other_parts:
        return
    nodes_prefix = f"{STATE}/{orbax_folders.NODES}/"
    nodes = [name for part in other_parts for name in part["files"] if nodes_prefix in name]
    transfers.download(destination, folder, nodes)

    indexes = [base64.b64decode(part["index"]) for part in other_parts]
    orbax_folders.merge_indexes(folder / STATE, indexes)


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
