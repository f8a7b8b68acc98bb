"""Keeps the user's folders out of the record of a run, which may be published.

In experiment.json the absolute path of study.py is `<folder DIGEST>/study.py`. A file beside the user's key
maps each digest back to its folder. If that file is missing, as in a new container, the folders that the
current command refers to are tried.
"""

import contextlib
import hashlib
import os
import re
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from jaxdist.storage import home, paths

FIELDS = (
    "config",
    "init_from",
    "keywords",
    "arguments",
    "modules",
    "fields",
    "changes",
    "adjustments",
    "doubts",
    "warnings",
)
MARK = re.compile(r"<folder ([0-9a-f]{16})>")


def redact(record: Mapping[str, Any]) -> dict[str, Any]:
    """Replaces the config, `init_from`, working and home folders in a record with `<folder DIGEST>` marks."""
    files = [file for name in FIELDS[:2] if os.path.isabs(file := record.get(name) or "")]
    folders = {*map(os.path.dirname, files), *_of_user(files)} - {"/", "~"}
    choice = "|".join(map(re.escape, sorted(folders, key=len, reverse=True)))
    pattern = re.compile(f"(?:^|(?<=[=,' ]))(?:{choice})(?=/|$)")
    return _replaced(record, lambda text: pattern.sub(_mark, text)) if folders else {**record}


def unredact(record: Mapping[str, Any], *, near: Any) -> dict[str, Any]:
    """Replaces the marks by their folders again. The marks of unknown folders stay.

    Args:
      record: the record as it is stored.
      near: paths, or JSON that contains paths. Their parent folders are tried as candidates.
    """
    files = [os.path.abspath(text) for text in _texts(near)]
    tried = {*_of_user(files)}
    tried |= {str(above) for file in (*files, os.getcwd()) for above in Path(file, "_").parents}
    known = {_digest(folder): folder for folder in tried}

    def folder_of(mark: re.Match[str]) -> str:
        if mark[1] not in known and (file := _file(mark[1])):
            with contextlib.suppress(OSError):
                return os.fsdecode(file.read_bytes())
        return known.get(mark[1], mark[0])

    return _replaced(record, lambda text: MARK.sub(folder_of, text))


def _of_user(configs: list[str]) -> Iterator[str]:
    """The home and the current folder, also in the relative form of `config_dependencies.checksums`."""
    yield from (os.path.expanduser("~"), os.getcwd())
    for config in configs:
        if re.match(r"(\.\./)+[^.]", way := os.path.relpath(".", Path(config).resolve().parent)):
            yield f"./{way}"


def _mark(folder: re.Match[str]) -> str:
    digest = _digest(folder[0])
    if (file := _file(digest)) and not os.path.exists(file):
        # If the state folder is not writable, there is no key either, and the user needs --config.
        with contextlib.suppress(OSError):
            file.parent.mkdir(parents=True, exist_ok=True)
            paths.write(file, os.fsencode(folder[0]))
    return f"<folder {digest}>"


def _digest(folder: str) -> str:
    return hashlib.sha256(folder.encode(errors="surrogatepass")).hexdigest()[:16]


def _file(digest: str) -> Path | None:
    state = home.state_folder()
    return state and state / "folders" / digest


def _replaced(record: Mapping[str, Any], change: Callable[[str], str]) -> dict[str, Any]:
    def changed(value: Any) -> Any:
        if isinstance(value, dict):
            return {changed(name): changed(held) for name, held in value.items()}
        if isinstance(value, list | tuple):
            return [*map(changed, value)]
        return change(value) if isinstance(value, str) else value

    return {name: changed(value) if name in FIELDS else value for name, value in record.items()}


def _texts(value: Any) -> Iterator[str]:
    if isinstance(value, dict | list | tuple):
        for held in value.values() if isinstance(value, dict) else value:
            yield from _texts(held)
    elif isinstance(value, str | Path) and "\0" not in str(value):
        yield str(value)
