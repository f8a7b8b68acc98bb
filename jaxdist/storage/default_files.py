"""Writes the files whose names a command has chosen, without replacing a file of the user.

A hidden file in the folder lists the digests of what jaxdist has written there. So a command can renew its
earlier output, and it leaves alone any other file, including an output that the user has edited.
"""

import hashlib
import itertools
import os
import sys
from pathlib import Path

from jaxdist.storage import paths
from jaxdist.utils import terminal

DIGESTS = ".jaxdist-written"


def write(file: Path, data: bytes) -> Path:
    """Writes a local file, and returns its path. If the name is taken, `a.md` becomes `a.1.md`."""
    alternatives = (file.with_suffix(f".{number}{file.suffix}") for number in itertools.count(1))
    target = next(filter(_is_replaceable, itertools.chain([file], alternatives)))

    # The digest comes first, so that both versions of the file are recognized after a kill.
    with paths.explain_os_errors(file.parent, DIGESTS), (file.parent / DIGESTS).open("ab") as log:
        log.write(_format_entry(target, hashlib.sha256(data).hexdigest()))
    paths.replace(target, data)

    if target != file:
        note = (
            f"jaxdist: {file} was not replaced, because it is not a recorded output of jaxdist; the new "
            f"output is {target}. Move {file} away to free its name."
        )
        terminal.print_line(terminal.printable(note), sys.stderr)
    return target


def _is_replaceable(file: Path) -> bool:
    if file.is_symlink() or not file.is_file():
        return not os.path.lexists(file)
    try:
        entries = (file.parent / DIGESTS).read_bytes()
        with file.open("rb") as content:
            digest = hashlib.file_digest(content, "sha256").hexdigest()
        return _format_entry(file, digest) in entries
    except OSError:
        return False


def _format_entry(file: Path, digest: str) -> bytes:
    return os.fsencode(f"{digest}  {file.name}\n")
