"""jaxdist key: makes the keys with which the sites of jd.Joint seal and sign their messages."""

import os
from pathlib import Path
from typing import Annotated

from jaxdist.cli import printing
from jaxdist.cli.types import FILE
from jaxdist.errors import Refused
from jaxdist.sites import key_files, sealing
from jaxdist.storage import paths
from jaxdist.storage.toml_options import format_key


def run(
    file: Annotated[Path, FILE], /, *, site: int | None = None, name: str | None = None
) -> None:
    """Create the key with which all sites of jd.Joint encrypt their messages, or with which one signs them.

    Give every site a copy of the shared key, but not through the folder that the sites share. A signing key
    never leaves its site.

    Args:
      file: the file to create, for example sites.key; only you can read it
      site: like --name, for a plain file of members, which has their numbers
      name: create the signing key of this member, and write its line for the consortium file to FILE.pub
    """
    if paths.is_remote(file):
        raise Refused(
            f"{file}: a key does not belong in object storage; write a path, such as sites.key"
        )
    paths.check_writable(file.parent)
    if name is not None and site is not None:
        raise Refused(
            "--name and --site: a member's number follows from its key; write only --name"
        )
    if name is not None:
        return _create_named_key(file, name)
    if site is not None:
        return _create_numbered_key(file, site)
    _create_file(file, sealing.new_key(), mode=0o600)
    printing.row(
        "to use it", f'jd.Joint(..., key_file="{file}"), or its text in {sealing.VARIABLE}'
    )


def _create_named_key(file: Path, name: str) -> None:
    if not name.strip() or not name.isprintable():
        raise Refused(f"--name {name!r}: expected the name of this site; write --name north")
    private_key, public_key = key_files.new_signing_key()
    line = f'{format_key(name)} = "{public_key}"'
    _create_pair(file, private_key, line)
    printing.row("line for [members]", line)
    printing.row("to use it", f"--options consortium.toml --signing-key-file {file}")


def _create_numbered_key(file: Path, site: int) -> None:
    if site < 0:
        raise Refused(f"--site {site}: expected the number of a site; write --site 0 for the first")
    private_key, public_key = key_files.new_signing_key()
    line = " ".join([str(site), public_key, *file.stem.split()])
    _create_pair(file, private_key, line)
    printing.row("line for members.txt", line)
    printing.row(
        "to use it", f'jd.Joint(..., signing_key_file="{file}", members_file="members.txt")'
    )


def _create_pair(file: Path, private_key: str, public_line: str) -> None:
    public_file = Path(f"{file}.pub")
    if public_file.exists():
        raise Refused(f"{public_file} exists and was not changed; choose another name")
    _create_file(file, private_key, mode=0o600)
    _create_file(public_file, f"{public_line}\n", mode=0o644)


def _create_file(file: Path, text: str, *, mode: int) -> None:
    try:
        handle = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
        with os.fdopen(handle, "w", encoding="utf-8") as new:
            new.write(text)
    except FileExistsError:
        raise Refused(f"{file} exists and was not changed; choose another name") from None
    except OSError as error:
        raise Refused(f"{file}: {error.strerror}; choose another name") from None
    printing.row("written", file)
