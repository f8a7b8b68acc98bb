"""jaxdist key: makes the key with which the sites of jd.Joint seal their messages."""

import os
from pathlib import Path
from typing import Annotated

from jaxdist.cli import printing
from jaxdist.cli.types import FILE
from jaxdist.errors import Refused
from jaxdist.joint import sealing
from jaxdist.storage import paths


def run(file: Annotated[Path, FILE], /) -> None:
    """Create a random key with which the sites of jd.Joint encrypt and authenticate their messages.

    Give every site a copy, but not through the folder that the sites share.

    Args:
      file: the file to create, for example sites.key; only you can read it
    """
    if paths.is_remote(file):
        raise Refused(
            f"{file}: a key does not belong in object storage; write a path, such as sites.key"
        )
    paths.check_writable(file.parent)
    try:
        handle = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(handle, "w", encoding="utf-8") as new:
            new.write(sealing.new_key())
    except FileExistsError:
        raise Refused(f"{file} exists and was not changed; choose another name") from None
    except OSError as error:
        raise Refused(f"{file}: {error.strerror}; choose another name") from None
    printing.row("written", file)
    printing.row(
        "to use it", f'jd.Joint(..., key_file="{file}"), or its text in {sealing.VARIABLE}'
    )
