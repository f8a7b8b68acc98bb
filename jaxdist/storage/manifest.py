"""The manifest of a checkpoint: size and SHA-256 of every file, written last and verified first."""

import errno
import hashlib
import json
import os
import re
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from jaxdist.errors import Refused
from jaxdist.storage import atomic, paths

MANIFEST = "manifest.json"
# In format 1 the fields of the state were stored by position, since format 2 by name. Since format 3 a step
# records its algorithm and the version that wrote it. All are read; see `jaxdist/checkpoint/migrations.py`.
FORMAT = 3
NEWER = "a newer jaxdist wrote it: install that version"
Listing = dict[str, list[Any]]
# Larger JSON files are rejected before they are read: a damaged or foreign file may have any size.
JSON_BYTES = 16 * 2**20
# A long error message is cut to so many characters at each end.
SUMMARY_END_LENGTH = 100


def list_files(path: Path) -> dict[str, Path]:
    """All files of a step by relative path, without the manifest."""
    return {name: path.joinpath(*name.split("/")) for name in _list_sizes(path)}


def _list_sizes(path: Path) -> dict[str, int]:
    sizes = paths.sizes_below(path)
    # A killed process may have left an unfinished manifest.
    return {name: size for name, size in sizes.items() if not name.startswith(MANIFEST)}


def list_saved_steps(directory: Path) -> list[int]:
    """The steps in a directory that have a manifest: completely saved, perhaps damaged since."""
    steps = [path for path in paths.children(directory) if path.name.isdecimal()]
    return sorted(int(path.name) for path in steps if paths.exists(path / MANIFEST))


def _hash_file(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _hash_listing(entries: Listing) -> str:
    return hashlib.sha256(json.dumps(entries, sort_keys=True).encode()).hexdigest()


def checksum_files(
    path: Path, names: Iterable[str], *, heartbeat: Callable[[], None] = lambda: None
) -> Listing:
    """Size and checksum of local files of a step, by relative path; calls `heartbeat` after each file."""
    entries: Listing = {}
    for name in names:
        entries[name] = [(path / name).stat().st_size, _hash_file(path / name)]
        heartbeat()
    return entries


def write(path: Path, entries: Listing | None = None) -> None:
    """Writes the manifest of a step; it is stored safely when this returns.

    Args:
      path: the step's directory.
      entries: size and checksum of every file; None reads all files, which must be local.
    """
    if entries is None:
        entries = checksum_files(path, list_files(path))
    content = {"format": FORMAT, "files": entries, "sha256": _hash_listing(entries)}
    paths.write(path / MANIFEST, json.dumps(content, indent=1))
    if not paths.is_remote(path):
        atomic.sync_folder(path)


def read_json(path: Path) -> dict[str, Any]:
    """Reads a JSON object of `FORMAT` or an earlier one; anything else is rejected."""
    size = paths.size(path)
    if size > JSON_BYTES:
        raise Refused(f"{path.name} has {size} bytes, at most {JSON_BYTES} are read")
    try:
        content = json.loads(paths.read(path))
    except (ValueError, RecursionError) as error:
        raise Refused(f"{path.name} is not valid JSON: {summarize_error(error)}") from error

    version = content.get("format") if isinstance(content, dict) else None
    if type(version) is not int or not 1 <= version <= FORMAT:
        hint = f"; {NEWER}" if type(version) is int and version > FORMAT else ""
        raise Refused(
            f"{path.name} has format {str(version)[:20]}, and this jaxdist reads 1 to {FORMAT}{hint}"
        )
    return content


def read(path: Path) -> Listing:
    """Size and checksum of every file of a step, by relative path.

    Raises:
      Refused: the manifest is damaged, or has names that are not relative paths.
    """
    content = read_json(path / MANIFEST)
    entries = content.get("files")
    if not isinstance(entries, dict) or _hash_listing(entries) != content.get("sha256"):
        raise Refused(f"{MANIFEST} does not match its own checksum")
    for name in entries:
        if any(part in ("", ".", "..") for part in name.split("/")):
            raise Refused(f"{MANIFEST} lists {name!r}, which is not a file of a step")
    return entries


def read_digest(path: Path) -> str:
    """Identifies the content of a step, also after a move or a copy; empty if the step does not exist."""
    try:
        content = paths.read(path / MANIFEST)
    except FileNotFoundError, NotADirectoryError:
        return ""
    return hashlib.sha256(content).hexdigest()[:16]


def read_listed(path: Path, name: str) -> bytes:
    """Reads and verifies one small file of a step, without reading the others.

    Args:
      path: the step's directory.
      name: the file's name in the manifest.

    Raises:
      Refused: the file differs from the manifest.
      OSError: the file cannot be read.
    """
    size, checksum = read(path).get(name, (0, ""))
    if not 0 < size <= JSON_BYTES:
        raise Refused(f"{MANIFEST} lists {name} with {size} bytes: expected 1 to {JSON_BYTES}")
    data = paths.read(path / name)
    if hashlib.sha256(data).hexdigest() != checksum:
        raise Refused(f"{name} has another checksum")
    return data


def find_fault(path: Path, *, checksums: bool = True) -> str:
    """What is wrong with a step, in one line; empty if it is intact.

    Args:
      path: the step's directory.
      checksums: whether to verify checksums; False compares names and sizes only.
    """
    if not paths.exists(path / MANIFEST):
        return f"it has no {MANIFEST}, its save was interrupted"
    try:
        entries = read(path)
        sizes = _list_sizes(path)
        missing_files = entries.keys() - sizes.keys()
        if missing_files:
            return f"{min(missing_files)} is missing"
        unlisted_files = sizes.keys() - entries.keys()
        if unlisted_files:
            return f"{min(unlisted_files)} is not in {MANIFEST}"

        for name, (expected_size, _) in entries.items():
            if sizes[name] != expected_size:
                return f"{name} has {sizes[name]} bytes, not {expected_size}"
        if not checksums:
            return ""
        return find_damage(path, entries, entries.keys())
    except Refused as error:
        return str(error)
    except (OSError, ValueError, TypeError) as error:
        return summarize_error(error)


def find_damage(
    path: Path,
    entries: Listing,
    names: Iterable[str],
    *,
    heartbeat: Callable[[], None] = lambda: None,
) -> str:
    """Describes the first file whose size or checksum differs from the manifest; empty if all match."""
    for name in names:
        size = paths.size(path / name)
        expected_size, expected_checksum = entries[name]
        if size != expected_size:
            return f"{name} has {size} bytes, not {expected_size}"
        if _hash_file(path / name) != expected_checksum:
            return f"{name} has another checksum"
        heartbeat()
    return ""


def summarize_error(error: BaseException) -> str:
    """An error in one line; a long message is cut in the middle, since the cause is often at its end.

    >>> summarize_error(ValueError("Error writing a file [os_error_code='28']"))[-25:]
    '(No space left on device)'
    """
    text = " ".join(str(error).split())
    summary = text
    if len(text) > 2 * SUMMARY_END_LENGTH:
        summary = f"{text[:SUMMARY_END_LENGTH]} ... {text[-SUMMARY_END_LENGTH:]}"

    # TensorStore may have the cause in the middle, and only its number at the end.
    code = re.search(r"os_error_code='(\d+)'", text)
    cause = os.strerror(int(code[1])) if code else ""
    if cause not in summary:
        summary += f" ({cause})"
    return f"{type(error).__name__}: {summary}"


def read_extra(path: Path) -> dict[str, Any]:
    """Reads the `extra` of a step without its arrays; empty if the metadata is damaged or gone.

    Args:
      path: the step's folder.

    Raises:
      OSError: the file system cannot be read.
    """
    try:
        metadata = json.loads(read_listed(path, "about/metadata"))
    except FileNotFoundError, ValueError:
        return {}
    except OSError as error:
        if error.errno != errno.ESTALE:  # NFS reports this if another host removes an open file.
            raise
        return {}
    return metadata["extra"]
