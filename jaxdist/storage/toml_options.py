"""Reads a TOML file of options, as any editor saves it."""

import os
import tomllib
from typing import Any

from jaxdist import limits
from jaxdist.errors import Refused
from jaxdist.storage import home
from jaxdist.storage.text_files import as_text

# What tomllib says about a backslash between double quotes.
ESCAPE_ERRORS = "Invalid hex value", "Unescaped", "Escaped character"


def read_text(file: str | os.PathLike[str]) -> str:
    """The text of a small local file, with plain line ends."""
    content = limits.file_bytes(home.expand_home(os.fspath(file)), limits.SMALL_FILE_BYTES)
    return as_text(content, str(file)).replace("\r\n", "\n").replace("\r", "\n")


def parse_toml(text: str, name: object) -> dict[str, Any]:
    """`tomllib.loads`, which rejects values that are nested too deeply."""
    try:
        entries = tomllib.loads(text)
    except RecursionError:
        raise limits.too_deep(name) from None
    limits.check_nesting(entries, name)
    return entries


def read_options(file: str | os.PathLike[str]) -> dict[str, Any]:
    """The entries of a local file. As in a flag, `-` and `_` in the name of an option are the same."""
    if "://" in str(file):
        raise Refused(f"{file}: expected a local file of options; download it, and read it first")
    try:
        entries = parse_toml(read_text(file), file)
    except OSError as error:
        raise Refused(f"the options in {file} cannot be read: {error.strerror}") from None
    except tomllib.TOMLDecodeError as error:
        fix = 'write lines such as steps = 400 or label = "ill"'
        if any(words in str(error) for words in ESCAPE_ERRORS):
            fix = r"write a path in single quotes, as in 'C:\Users\me', or with forward slashes"
        raise Refused(f"{file} is not TOML ({error}): {fix}") from None

    options = {}
    for key, value in entries.items():
        name = key.replace("-", "_")
        if name in options:
            raise Refused(f"{file} has {name} twice: remove one")
        options[name] = value
    return options
