"""Checks before a run starts that its checkpoints will fit on the disk."""

import math
import tempfile
from pathlib import Path
from typing import Any

import jax

from jaxdist.errors import Refused
from jaxdist.processes import barriers
from jaxdist.storage import manifest, paths
from jaxdist.storage.run_files import CHECKPOINTS
from jaxdist.worker.shapes import size_bytes


def check_disk_space(folder: Path, state: Any, *, kept: int = 2) -> None:
    """Rejects a disk without enough space for the run's checkpoints.

    Args:
      folder: the run's folder. If it is in object storage, the host's temporary folder needs space for what
        the devices of this process hold.
      state: the state to save.
      kept: how many checkpoints are kept; while the next one is written there is one more.

    Raises:
      Refused: on all processes, if one of them has too little space; the message has the numbers.
    """
    if paths.is_remote(folder):
        target = Path(tempfile.gettempdir())
        checkpoint_bytes = sum(_count_local_bytes(x) for x in jax.tree.leaves(state))
        count = 1
        fix = "set TMPDIR"
    else:
        target = folder
        checkpoint_bytes = size_bytes(state)
        saved_count = min(len(manifest.list_saved_steps(folder / CHECKPOINTS)), kept)
        count = kept + 1 - saved_count
        fix = "free some space, or move this folder to a larger disk"

    needed_bytes = count * checkpoint_bytes
    with barriers.share_refusal("room"):
        free_bytes = paths.free_bytes(target)
        if free_bytes is not None and free_bytes < needed_bytes:
            noun = "checkpoints" if count > 1 else "checkpoint"
            raise Refused(
                f"--workdir {target} has {free_bytes:,} bytes free, and {count} more {noun} will need "
                f"{needed_bytes:,}: {fix}"
            )


def _count_local_bytes(x: jax.Array) -> int:
    """The bytes of an array that the devices of this process hold, each part counted once."""
    indices = x.sharding.addressable_devices_indices_map(x.shape).values()
    shard_count = len({str(index) for index in indices})
    return shard_count * math.prod(x.sharding.shard_shape(x.shape)) * x.dtype.itemsize
