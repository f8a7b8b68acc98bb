"""Decides whether this user created an unsigned run of the first release on this machine."""

import json
import os
import stat
from pathlib import Path

from jaxdist.errors import Refused
from jaxdist.run.record.run_folder import RECORD
from jaxdist.storage import paths
from jaxdist.storage.manifest import JSON_BYTES

# How far the clock of a file server may be from that of the host.
CLOCK_SKEW_SECONDS = 5.0


def was_written_here(folder: Path) -> bool:
    """Compares the times in the checkpoints of a run with those that the kernel has given to their files.

    Nobody can set the time at which a file was last written or unpacked (its ctime). So the author of an
    archive would have to know the moment at which it will be unpacked. Copies of a run have later times too:
    they need `--config`.

    Args:
      folder: the run's folder.
    """
    if paths.is_remote(folder):
        return False
    files = [*folder.glob("checkpoints/*/_CHECKPOINT_METADATA")]
    try:
        start_time = _read_change_time(folder / RECORD)
        return bool(files) and all(_has_original_time(file, start_time) for file in files)
    except OSError, ValueError, RecursionError:
        return False


def _has_original_time(file: Path, start_time: float) -> bool:
    """Whether the metadata of a checkpoint were written after the run's start, at the time that they name."""
    change_time = _read_change_time(file)
    return (
        start_time <= change_time
        and abs(change_time - _read_commit_time(file)) < CLOCK_SKEW_SECONDS
    )


def _read_change_time(file: Path) -> float:
    """The time of the last change to a file of this user; an error if others can write to it."""
    status = os.lstat(file)
    if not stat.S_ISREG(status.st_mode) or status.st_uid != os.geteuid() or status.st_mode & 0o002:
        raise PermissionError(f"{file} may have been written by another user")
    return status.st_ctime


def _read_commit_time(file: Path) -> float:
    """The time at which Orbax completed a checkpoint, as it has recorded it."""
    if file.stat().st_size > JSON_BYTES:
        raise Refused(f"{file} has more than {JSON_BYTES} bytes")
    metadata = json.loads(file.read_bytes())
    nanoseconds = metadata.get("commit_timestamp_nsecs") if isinstance(metadata, dict) else None
    if type(nanoseconds) is not int:
        raise Refused(f"{file} has no commit_timestamp_nsecs")
    return nanoseconds / 1e9
