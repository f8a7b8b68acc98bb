"""Remembers the folders from which this process has loaded models, which an export must not replace."""

import hashlib
import os
from pathlib import Path

from jaxdist.storage import paths

FIELD = "loaded_models"  # The field of a run's record.
_digests: set[str] = set()


def digest_folder(folder: Path) -> str:
    """Identifies a folder without showing its name, because a record may be published."""
    location = folder if paths.is_remote(folder) else folder.resolve()
    return hashlib.sha256(os.fsencode(str(location))).hexdigest()[:16]


def remember(*folders: Path | None) -> None:
    """Notes that a model was loaded from each of these folders."""
    _digests.update(digest_folder(folder) for folder in folders if folder is not None)


def list_digests() -> list[str]:
    """The digests of all folders from which models were loaded so far."""
    return sorted(_digests)
