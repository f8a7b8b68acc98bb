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


def fetch_metadata(
    step_folder: Path, local_folder: Path
) -> tuple[dict[str, Any], manifest.Listing, str]:
    """Returns the metadata of a step, the files in its manifest, and a fault, which is empty if all is well.

    Args:
      step_folder: the step's folder.
      local_folder: the same folder; for a URL a local one, which gets all files but the arrays.
    """
    try:
        # One process lists the files of the step for all.
        if coordinator.is_first():
            fault = manifest.find_fault(step_folder, checksums=False)
            if fault:
                return {}, {}, fault

        listing = manifest.read(step_folder)
        for name, (size, _) in listing.items():
            # Orbax reads its metadata files whole. The array files are bounded by the shapes of `like`.
            if name.rpartition("/")[2].startswith("_") and size > manifest.JSON_BYTES:
                raise Refused(f"{name} has {size} bytes, at most {manifest.JSON_BYTES}")

        names = ["about/metadata"]
        if step_folder != local_folder:
            names = [name for name in listing if not name.startswith(PARTS)]
            transfers.download(step_folder, local_folder, names)
        fault = manifest.find_damage(local_folder, listing, names)
        if fault:
            return {}, {}, fault
        return checks.read_metadata(local_folder), listing, ""
    except (OSError, ValueError, KeyError) as error:
        return {}, {}, manifest.summarize_error(error)


def fetch_arrays(
    step_folder: Path,
    local_folder: Path,
    listing: manifest.Listing,
    targets: Mapping[str, jax.ShapeDtypeStruct],
    *,
    heartbeat: Callable[[], None],
) -> str:
    """Verifies the remaining files of a step, and returns the fault, or an empty string.

    Args:
      step_folder: see `fetch_metadata`.
      local_folder: see `fetch_metadata`; for a URL it gets the arrays that the devices of this process need.
      listing: the files that `fetch_metadata` has returned.
      targets: see `chunk_files.find_needed_chunks`.
      heartbeat: called whenever the work makes progress.
    """
    rank, process_count = coordinator.rank_and_size()
    try:
        if step_folder == local_folder:
            return manifest.find_damage(
                local_folder, listing, sorted(listing)[rank::process_count], heartbeat=heartbeat
            )

        part_files = {name for name in listing if name.startswith(PARTS)}
        try:
            files = chunk_files.locate_chunks(local_folder / STATE)
            chunks = chunk_files.find_needed_chunks(local_folder / STATE, targets)
            # Small arrays may be beside the index, which is here already.
            array_files = part_files & {f"{STATE}/{file}" for file in files.values()}
            needed_files = part_files & {f"{STATE}/{files.get(chunk, '')}" for chunk in chunks}
        except ValueError:
            # This is a copy of a step whose parts were never merged; see `orbax_folders.open_merged_view`.
            needed_files = part_files
            array_files = part_files

        names = [*needed_files, *sorted(part_files - array_files)[rank::process_count]]
        transfers.download(step_folder, local_folder, names, heartbeat=heartbeat)
        return manifest.find_damage(local_folder, listing, names, heartbeat=heartbeat)
    except (OSError, ValueError, KeyError) as error:
        return manifest.summarize_error(error)


def describe_change(step_folder: Path, local_folder: Path, listing: manifest.Listing) -> str:
    """How the files of a step have changed since they were verified; empty if they are the same.

    Args:
      step_folder: see `fetch_metadata`.
      local_folder: see `fetch_metadata`. Nobody else changes the copy of a step in object storage.
      listing: the files that `fetch_metadata` has returned.
    """
    if step_folder != local_folder:
        return ""
    try:
        if manifest.read(step_folder) != listing:
            return "it was replaced while it was read"
        fault = manifest.find_fault(step_folder, checksums=False)
    except (OSError, Refused) as error:
        fault = manifest.summarize_error(error)
    if not fault:
        return ""
    return f"it was removed or changed while it was read: {fault}"
