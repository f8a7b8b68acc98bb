"""Replaces a small object in S3 or GCS only if nobody else has written it meanwhile."""

import hashlib
from pathlib import Path
from urllib.parse import quote

from jaxdist.storage import paths, time_limits


@paths.retry_requests
def write_if_unchanged(file: Path, text: str, *, old_text: str) -> bool:
    """Replaces an object in S3 if it still has its old content; returns False if the store declines.

    A store also declines if it has no conditional writes, or if its ETags are no MD5 hashes (`read_md5`).
    """
    fs = paths.get_file_system(file)
    data = text.encode()
    etag = hashlib.md5(old_text.encode(), usedforsecurity=False).hexdigest()
    time_limit = time_limits.options_for_upload(fs, len(data))
    try:
        fs.pipe_file(str(file), data, IfMatch=f'"{etag}"', **time_limit)
    except OSError:  # Stores reject a condition with many different statuses.
        return False
    return True


@paths.retry_requests
def read_generation(file: Path) -> str | None:
    """The number that GCS changes at each write of an object; None elsewhere, and for a missing object."""
    if not paths.is_in_gcs(file):
        return None
    try:
        return paths.get_file_system(file).info(str(file)).get("generation")
    except FileNotFoundError:
        return None


@paths.retry_requests
def write_if_generation(file: Path, text: str, generation: str) -> bool:
    """Replaces an object in GCS if it still has a generation, and returns whether it had."""
    fs = paths.get_file_system(file)
    bucket, name, _ = fs.split_path(str(file))
    endpoint = fs.base.removesuffix("/storage/v1/")
    try:
        # The uploads of gcsfs know only the condition that an object does not exist.
        fs.call(
            "POST",
            f"{endpoint}/upload/storage/v1/b/{quote(bucket)}/o",
            uploadType="media",
            name=name,
            ifGenerationMatch=generation,
            headers={"Content-Type": "application/octet-stream"},
            data=text.encode(),
        )
    except FileExistsError:  # This is how gcsfs reports the status 412.
        return False
    return True
