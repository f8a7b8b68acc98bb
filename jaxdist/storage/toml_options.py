"""Reads a TOML file of options, as any editor saves it."""

import json
import os
import re
import tomllib
import unicodedata
from typing import Any

from jaxdist import limits
from jaxdist.errors import Refused
from jaxdist.storage import home
from jaxdist.storage.text_files import as_text

# What tomllib says about a backslash between double quotes.
ESCAPE_ERRORS = "Invalid hex value", "Unescaped", "Escaped character"
# By the category of Unicode: spaces, invisible marks, opening and closing quotes, and dashes.
CHARACTER_FIXES = {
    "Zs": "replace it by a plain space",
    "Cf": "delete it",
    "Pi": 'replace it by "',
    "Pf": 'replace it by "',
    "Pd": "replace it by -",
}


def read_text(file: str | os.PathLike[str]) -> str:
    """The text of a small local file, with plain line ends."""
    content = limits.file_bytes(home.expand_home(os.fspath(file)), limits.SMALL_FILE_BYTES)
    return as_text(content, str(file)).replace("\r\n", "\n").replace("\r", "\n")


def parse_toml(text: str, name: object) -> dict[str, Any]:
    """`tomllib.loads`, which rejects values that are nested too deeply, and names a special character."""
    try:
        entries = tomllib.loads(text)
    except RecursionError:
        raise limits.too_deep(name) from None
    except tomllib.TOMLDecodeError as error:
        check_character(text, error, name)
        raise
    limits.check_nesting(entries, name)
    return entries


def check_character(text: str, error: ValueError, name: object) -> None:
    """Names a special space or quote at which a parser of TOML or JSON has stopped, since it looks right."""
    place = re.search(r"line (\d+),? column (\d+)", str(error))
    if place is None:
        return
    line, column = map(int, place.groups())
    character = text.split("\n")[line - 1][column - 1 : column]
    if character.isascii():
        return
    fix = CHARACTER_FIXES.get(unicodedata.category(character))
    if fix:
        raise Refused(
            f"{name}, line {line}, column {column} has a {unicodedata.name(character).lower()} "
            f"(U+{ord(character):04X}), as text that is copied from a document may: {fix}"
        ) from None


def format_key(name: str) -> str:
    """A name as TOML needs it before an equals sign.

    >>> print(format_key("age"), format_key("days in bed"), format_key("Größe"))
    age "days in bed" "Größe"
    """
    return name if re.fullmatch(r"[\w-]+", name, re.ASCII) else json.dumps(name, ensure_ascii=False)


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
