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


def files(path: Path) -> dict[str, Path]:
    """All files of a step by relative path, without the manifest."""
    return {name: path.joinpath(*name.split("/")) for name in _sizes(path)}


def _sizes(path: Path) -> dict[str, int]:
    sizes = paths.sizes_below(path)
    # A killed process may have left an unfinished manifest.
    return {name: size for name, size in sizes.items() if not name.startswith(MANIFEST)}


def saved(directory: Path) -> list[int]:
    """The steps in a directory that have a manifest: completely saved, perhaps damaged since."""
    steps = [path for path in paths.children(directory) if path.name.isdecimal()]
    return sorted(int(path.name) for path in steps if paths.exists(path / MANIFEST))


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _checksum(files: dict[str, Any]) -> str:
    return hashlib.sha256(json.dumps(files, sort_keys=True).encode()).hexdigest()


def listing(
    path: Path, names: Iterable[str], *, heartbeat: Callable[[], None] = lambda: None
) -> Listing:
    """Size and checksum of local files of a step, by relative path; calls `heartbeat` after each file."""
    listed: Listing = {}
    for name in names:
        listed[name] = [(path / name).stat().st_size, _sha256(path / name)]
        heartbeat()
    return listed


def write(path: Path, listed: Listing | None = None) -> None:
    """Writes the manifest of a step; it is stored safely when this returns.

    Args:
      path: the step's directory.
      listed: size and checksum of every file; None reads all files, which must be local.
    """
    listed = listing(path, files(path)) if listed is None else listed
    value = {"format": FORMAT, "files": listed, "sha256": _checksum(listed)}
    paths.write(path / MANIFEST, json.dumps(value, indent=1))
    if not paths.is_remote(path):
        atomic.sync_folder(path)


def read_json(path: Path) -> dict[str, Any]:
    """Reads a JSON object of `FORMAT` or an earlier one; anything else is rejected."""
    size = paths.size(path)
    if size > JSON_BYTES:
        raise Refused(f"{path.name} has {size} bytes, at most {JSON_BYTES} are read")
    try:
        value = json.loads(paths.read(path))
    except (ValueError, RecursionError) as error:
        raise Refused(f"{path.name} is not valid JSON: {error_summary(error)}") from error
    number = value.get("format") if isinstance(value, dict) else None
    if type(number) is not int or not 1 <= number <= FORMAT:
        cure = f"; {NEWER}" if type(number) is int and number > FORMAT else ""
        raise Refused(
            f"{path.name} has format {str(number)[:20]}, and this jaxdist reads 1 to {FORMAT}{cure}"
        )
    return value


def read(path: Path) -> Listing:
    """Size and checksum of every file of a step, by relative path.

    Raises:
      Refused: the manifest is damaged, or has names that are not relative paths.
    """
    value = read_json(path / MANIFEST)
    listed = value.get("files")
    if not isinstance(listed, dict) or _checksum(listed) != value.get("sha256"):
        raise Refused(f"{MANIFEST} does not match its own checksum")
    if strange := [name for name in listed if {*name.split("/")} & {"", ".", ".."}]:
        raise Refused(f"{MANIFEST} lists {strange[0]!r}, which is not a file of a step")
    return listed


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


def fault(path: Path, *, sums: bool = True) -> str:
    """What is wrong with a step, in one line; empty if it is intact.

    Args:
      path: the step's directory.
      sums: whether to verify checksums; False compares names and sizes only.
    """
    if not paths.exists(path / MANIFEST):
        return f"it has no {MANIFEST}, its save was interrupted"
    try:
        listed, present = read(path), _sizes(path)
        if lost := sorted(listed.keys() - present.keys()):
            return f"{lost[0]} is missing"
        if more := sorted(present.keys() - listed.keys()):
            return f"{more[0]} is not in {MANIFEST}"
        for name, (size, _) in listed.items():
            if present[name] != size:
                return f"{name} has {present[name]} bytes, not {size}"
        return damage(path, listed, listed if sums else ())
    except Refused as error:
        return str(error)
    except (OSError, ValueError, TypeError) as error:
        return error_summary(error)


def damage(
    path: Path,
    listed: Listing,
    names: Iterable[str],
    *,
    heartbeat: Callable[[], None] = lambda: None,
) -> str:
    """Describes the first file whose size or checksum differs from the manifest; empty if all match."""
    for name in names:
        if (size := paths.size(path / name)) != listed[name][0]:
            return f"{name} has {size} bytes, not {listed[name][0]}"
        if _sha256(path / name) != listed[name][1]:
            return f"{name} has another checksum"
        heartbeat()
    return ""


def error_summary(error: BaseException) -> str:
    """An error in one line; a long message is cut in the middle, since the cause is often at its end.

    >>> error_summary(ValueError("Error writing a file [os_error_code='28']"))[-25:]
    '(No space left on device)'
    """
    text = " ".join(str(error).split())
    short = text if len(text) <= 200 else f"{text[:100]} ... {text[-100:]}"
    # TensorStore may have the cause in the middle, and only its number at the end.
    code = re.search(r"os_error_code='(\d+)'", text)
    cause = os.strerror(int(code[1])) if code else ""
    if cause not in short:
        short += f" ({cause})"
    return f"{type(error).__name__}: {short}"


def read_extra(path: Path) -> dict[str, Any]:
    """Reads the `extra` of a step without its arrays; empty if the metadata is damaged or gone.

    Args:
      path: the step's folder.

    Raises:
      OSError: the file system cannot be read.
    """
    try:
        about = json.loads(read_listed(path, "about/metadata"))
    except (FileNotFoundError, ValueError):
        return {}
    except OSError as error:
        if error.errno != errno.ESTALE:  # NFS reports this if another host removes an open file
            raise
        return {}
    return about["extra"]
