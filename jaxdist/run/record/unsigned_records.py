"""Decides whether this user created an unsigned run of the first release on this machine."""

import json
import os
import stat
from pathlib import Path
from typing import Any

from jaxdist.errors import Refused
from jaxdist.run.record.run_folder import RECORD
from jaxdist.storage import paths
from jaxdist.storage.manifest import JSON_BYTES

# How far the clock of a file server may be from that of the host.
SECONDS = 5.0


def written_here(folder: Path) -> bool:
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
        begin = _written(folder / RECORD)
        return bool(files) and all(
            begin <= _written(file) and abs(_written(file) - _recorded(file)) < SECONDS
            for file in files
        )
    except (OSError, ValueError, RecursionError):
        return False


def _written(file: Path) -> float:
    """The time of the last change to a file of this user; an error if others can write to it."""
    about = os.lstat(file)
    if not stat.S_ISREG(about.st_mode) or about.st_uid != os.geteuid() or about.st_mode & 0o002:
        raise PermissionError(f"{file} may have been written by another user")
    return about.st_ctime


def _recorded(file: Path) -> float:
    """The time at which Orbax completed a checkpoint, as it has recorded it."""
    if file.stat().st_size > JSON_BYTES:
        raise Refused(f"{file} has more than {JSON_BYTES} bytes")
    about: Any = json.loads(file.read_bytes())
    seconds = about.get("commit_timestamp_nsecs") if isinstance(about, dict) else None
    if type(seconds) is not int:
        raise Refused(f"{file} has no commit_timestamp_nsecs")
    return seconds / 1e9
