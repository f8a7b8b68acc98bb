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

PATH_FIELDS = ("config", "init_from")
FIELDS = (
    *PATH_FIELDS,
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
    files = [record[name] for name in PATH_FIELDS if os.path.isabs(record.get(name) or "")]
    folders = {*map(os.path.dirname, files), *_list_user_folders(files)} - {"/", "~"}
    if not folders:
        return dict(record)

    # The longest folder comes first, so that it wins over its parents.
    alternatives = "|".join(map(re.escape, sorted(folders, key=len, reverse=True)))
    pattern = re.compile(f"(?:^|(?<=[=,' ]))(?:{alternatives})(?=/|$)")
    return _map_texts(record, lambda text: pattern.sub(_make_mark, text))


def unredact(record: Mapping[str, Any], *, near: object) -> dict[str, Any]:
    """Replaces the marks by their folders again. The marks of unknown folders stay.

    Args:
      record: the record as it is stored.
      near: paths, or JSON that contains paths. Their parent folders are tried as candidates.
    """
    files = [os.path.abspath(text) for text in _find_texts(near)]
    candidates = {*_list_user_folders(files)}
    candidates |= {
        str(parent) for file in (*files, os.getcwd()) for parent in Path(file, "_").parents
    }
    folders_by_digest = {_hash_folder(folder): folder for folder in candidates}

    def resolve_mark(mark: re.Match[str]) -> str:
        digest = mark[1]
        if digest in folders_by_digest:
            return folders_by_digest[digest]
        file = _locate_mapping_file(digest)
        if file is not None:
            with contextlib.suppress(OSError):
                return os.fsdecode(file.read_bytes())
        return mark[0]

    return _map_texts(record, lambda text: MARK.sub(resolve_mark, text))


def _list_user_folders(configs: list[str]) -> Iterator[str]:
    """The home and the current folder, also in the relative form of `config_dependencies.py`."""
    yield from (os.path.expanduser("~"), os.getcwd())
    for config in configs:
        relative_path = os.path.relpath(".", Path(config).resolve().parent)
        if re.match(r"(\.\./)+[^.]", relative_path):
            yield f"./{relative_path}"


def _make_mark(folder: re.Match[str]) -> str:
    digest = _hash_folder(folder[0])
    file = _locate_mapping_file(digest)
    if file is not None and not os.path.exists(file):
        # If the state folder is not writable, there is no key either, and the user needs --config.
        with contextlib.suppress(OSError):
            file.parent.mkdir(parents=True, exist_ok=True)
            paths.write(file, os.fsencode(folder[0]))
    return f"<folder {digest}>"


def _hash_folder(folder: str) -> str:
    return hashlib.sha256(folder.encode(errors="surrogatepass")).hexdigest()[:16]


def _locate_mapping_file(digest: str) -> Path | None:
    state = home.state_folder()
    if state is None:
        return None
    return state / "folders" / digest


def _map_texts(record: Mapping[str, Any], transform: Callable[[str], str]) -> dict[str, Any]:
    def visit(value: object) -> object:
        if isinstance(value, dict):
            return {visit(name): visit(item) for name, item in value.items()}
        if isinstance(value, list | tuple):
            return [*map(visit, value)]
        return transform(value) if isinstance(value, str) else value

    return {name: visit(value) if name in FIELDS else value for name, value in record.items()}


def _find_texts(value: object) -> Iterator[str]:
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list | tuple):
        for item in value:
            yield from _find_texts(item)
    elif isinstance(value, str | Path) and "\0" not in str(value):
        yield str(value)
