"""Verifies the files of a checkpoint before they are read, and downloads those needed from a URL.

A process downloads and verifies what its own devices need. All other files, and on a shared disk all files,
are verified once in the job, with each process taking its share.
"""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import jax

from jaxdist.checkpoint import checks, chunk_files, orbax_folders
from jaxdist.errors import Refused
from jaxdist.processes import coordinator
from jaxdist.storage import manifest, transfers

STATE = "state"
PARTS = f"{STATE}/{orbax_folders.PARTS}"


def read_about(stored: Path, local: Path) -> tuple[dict[str, Any], manifest.Listing, str]:
    """Returns the metadata of a step, the files in its manifest, and a fault, which is empty if all is well.

    Args:
      stored: the step's folder.
      local: the same folder; for a URL a local one, which gets all files but the arrays.
    """
    try:
        # One process lists the files of the step for all.
        if coordinator.is_first() and (fault := manifest.fault(stored, sums=False)):
            return {}, {}, fault
        listed = manifest.read(stored)
        for name, (size, _) in listed.items():
            # Orbax reads its metadata files whole. The array files are bounded by the shapes of `like`.
            if name.rpartition("/")[2].startswith("_") and size > manifest.JSON_BYTES:
                raise Refused(f"{name} has {size} bytes, at most {manifest.JSON_BYTES}")
        names = ["about/metadata"]
        if stored != local:
            names = [name for name in listed if not name.startswith(PARTS)]
            transfers.download(stored, local, names)
        if fault := manifest.damage(local, listed, names):
            return {}, {}, fault
        return checks.read_about(local), listed, ""
    except (OSError, ValueError, KeyError) as error:
        return {}, {}, manifest.error_summary(error)


def read_arrays(
    stored: Path,
    local: Path,
    listed: manifest.Listing,
    targets: Mapping[str, jax.ShapeDtypeStruct],
    *,
    heartbeat: Callable[[], None],
) -> str:
    """Verifies the remaining files of a step, and returns the fault, or an empty string.

    Args:
      stored: see `read_about`.
      local: see `read_about`; for a URL it gets the arrays that the devices of this process need.
      listed: the files that `read_about` has returned.
      targets: see `chunk_files.needed`.
      heartbeat: called whenever the work makes progress.
    """
    mine, count = coordinator.rank_and_size()
    try:
        if stored == local:
            return manifest.damage(local, listed, sorted(listed)[mine::count], heartbeat=heartbeat)
        parts = {name for name in listed if name.startswith(PARTS)}
        try:
            files = chunk_files.stored(local / STATE)
            chunks = chunk_files.needed(local / STATE, targets)
            # Small arrays may be beside the index, which is here already.
            of_arrays = parts & {f"{STATE}/{file}" for file in files.values()}
            needed = parts & {f"{STATE}/{files.get(chunk, '')}" for chunk in chunks}
        except ValueError:
            # A copy of a step whose parts were never merged; see `orbax_folders.merged`.
            needed, of_arrays = parts, parts
        names = [*needed, *sorted(parts - of_arrays)[mine::count]]
        transfers.download(stored, local, names, heartbeat=heartbeat)
        return manifest.damage(local, listed, names, heartbeat=heartbeat)
    except (OSError, ValueError, KeyError) as error:
        return manifest.error_summary(error)


def change(stored: Path, local: Path, listed: manifest.Listing) -> str:
    """How the files of a step have changed since they were verified; empty if they are the same.

    Args:
      stored: see `read_about`.
      local: see `read_about`. Nobody else changes the copy of a step in object storage.
      listed: the files that `read_about` has returned.
    """
    if stored != local:
        return ""
    try:
        if manifest.read(stored) != listed:
            return "it was replaced while it was read"
        fault = manifest.fault(stored, sums=False)
    except (OSError, Refused) as error:
        fault = manifest.error_summary(error)
    return fault and f"it was removed or changed while it was read: {fault}"
