"""Signs the record of a run, so that only the user's own configs are executed; lists changes since then.

A config is a program, and the record of a run names one. A run's folder may come from somebody else: as a
copy, a download or an archive. Its author controls the record, the text of the config in it, the path, and
even the file at that path, which belongs to the user who unpacked the archive. So neither the text nor the
owner of the file shows that it is safe to execute.

Each user therefore has a private key outside of all run folders. Records are signed with it: path and text of
the config, its keywords, and the checksums of its modules. The config named in a record is executed only if
the signature is valid and the file still has the same program. Otherwise the user must name a config with
`--config FILE`, and the folder provides only data: keywords and arrays. Files inside a run's folder are never
executed, even if the user names them. Runs of the first release have no signature: see
`jaxdist/run/record/unsigned_records.py`.

This does not protect against an attacker who can write to the user's own files. Modules that the config
imports are found by Python's usual rules.
"""

import ast
import contextlib
import hashlib
import hmac
import json
import os
import platform
import secrets
import stat
import sys
from collections.abc import Iterator, Mapping
from functools import lru_cache
from pathlib import Path
from types import ModuleType
from typing import Any

from jaxdist.run.record import config_diff
from jaxdist.storage import home, text_files

KEY_BYTES = 32
SIGNED = ("config", "keywords", "source", "modules")


def sign(record: Mapping[str, Any]) -> str:
    """Signs a record with the user's key, which is created if missing; empty if that is not possible."""
    key = _key() or _create_key()
    return _signature(record, key) if key else ""


def is_signed_by_user(record: Mapping[str, Any]) -> bool:
    """Whether a record has a valid signature of this user."""
    key, given = _key(), record.get("signature")
    if key is None or not isinstance(given, str):
        return False
    return hmac.compare_digest(_signature(record, key).encode(), given.encode())


def modules(file: Path) -> dict[str, str]:
    """The checksums of the user's own modules that a config has imported, directly or indirectly.

    These are the modules below the config's folder or the working directory that are not installed packages.

    Args:
      file: the config file, which has just been executed.

    Returns:
      The `config_diff.checksums` of each module, by its name.
    """
    sums: dict[str, str] = {}
    places = {file.resolve().parent, Path.cwd().resolve()}
    left = [file.absolute()]
    while left:
        for name in _imports(left.pop()):
            module = sys.modules.get(name)
            if name not in sums and (path := _uninstalled_file(module, places)):
                sums[name] = config_diff.checksums(path.read_bytes())
                left.append(path)
    # A name with a colon starts with the path of the config's folder, which is the package of its relative
    # imports.
    shown = {name: f".{name.partition('.')[2]}" if ":" in name else name for name in sums}
    return {shown[name]: sums[name] for name in sorted(sums, key=shown.__getitem__)}


def changed(then: Mapping[str, Any], now: Mapping[str, Any]) -> list[str]:
    """Lists what has changed since a record was written: the config, its modules, and versions.

    Args:
      then: the record.
      now: the current values of the same fields; missing fields are not compared.

    Example:
      >>> changed({"versions": {"jax": "1"}}, {"versions": {"jax": "2"}})
      ['jax was 1 and is 2']
      >>> changed({"processes": 2}, {"processes": 4})
      ['the number of processes was 2 and is 4']
    """
    lines = []
    if (text := now.get("source", then.get("source"))) != then.get("source"):
        same = config_diff.same_source(then["source"], text)
        what = "in comments or layout only" if same else "as a program"
        line = config_diff.difference(then["source"], text)
        lines.append(f"the config has changed {what}, {line}")
    for field in ("modules", "versions"):
        old, new = then.get(field), now.get(field)
        # Records of older versions have no modules.
        if not isinstance(old, Mapping) or not isinstance(new, Mapping):
            continue
        moved = _find_moved_files(old, new) if field == "modules" else set()
        for name in sorted({*old, *new} - moved):
            a, b = old.get(name), new.get(name)
            word = "" if field == "versions" else "file " if name.startswith("./") else "module "
            if field == "modules" and a and b:
                if not config_diff.same_checksums(a, b):
                    lines.append(f"{word}{name} has changed")
            elif a != b:
                lines.append(f"{word}{name} was {_short(a)} and is {_short(b)}")
    before, processes = then.get("processes"), now.get("processes")
    if before and processes and before != processes:
        lines.append(f"the number of processes was {_short(before)} and is {processes}")
    return lines


def _find_moved_files(old: Mapping[str, Any], new: Mapping[str, Any]) -> set[str]:
    """The old and new paths of files that have kept their name and content, as on another machine.

    >>> sorted(_find_moved_files({"./../a.csv": "1", "./b": "2"}, {"./data/a.csv": "1", "./c/b": "3"}))
    ['./../a.csv', './data/a.csv']
    """
    gone = {path: (Path(path).name, str(old[path])) for path in old.keys() - new.keys()}
    added = {path: (Path(path).name, str(new[path])) for path in new.keys() - old.keys()}
    on_both_sides = set(gone.values()) & set(added.values())
    return {path for path, identity in (gone | added).items() if identity in on_both_sides}


def edits(then: Mapping[str, Any], now: Mapping[str, Any]) -> list[str]:
    """The changes to the config, its modules and the files that it reads, except for comments.

    A module or file that only one side has is not an edit by itself, because runs with other options read
    other files.

    >>> edits({"source": "x = 1", "modules": {"a": "1"}}, {"source": "x = 1  # one", "modules": {"a": "2"}})
    ['module a has changed']
    """
    is_same = config_diff.same_source(then["source"], now["source"])
    lines = [] if is_same else changed(then, {"source": now["source"]})
    old, new = then.get("modules"), now.get("modules")
    if isinstance(old, Mapping) and isinstance(new, Mapping):
        both = [{name: each[name] for name in old if name in new} for each in (old, new)]
        lines += changed({"modules": both[0]}, {"modules": both[1]})
    return lines


def _short(value: Any) -> str:
    return "missing" if value is None else str(value)[:12]


def _imports(file: Path) -> Iterator[str]:
    """The names of all modules in the import statements of a file, with their parent packages."""
    try:
        tree = ast.parse(text_files.as_program(file.read_bytes()))
    except (OSError, SyntaxError, ValueError):
        return
    for node in ast.walk(tree):
        names = []
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and not node.level:
            names = [node.module or "", *(f"{node.module}.{alias.name}" for alias in node.names)]
        elif isinstance(node, ast.ImportFrom):
            names = list(_relative(file, node))
        for name in names:
            parts = name.split(".")
            yield from (".".join(parts[:end]) for end in range(1, len(parts) + 1))


def _relative(file: Path, node: ast.ImportFrom) -> Iterator[str]:
    """Resolves a relative import with the package of the module loaded from this file."""
    for module in list(sys.modules.values()):
        if getattr(module, "__file__", None) == str(file) and module.__spec__:
            package = module.__spec__.parent or ""
            base = package.split(".")[: len(package.split(".")) + 1 - node.level]
            whole = ".".join([*base, *([node.module] if node.module else [])])
            yield whole
            yield from (f"{whole}.{alias.name}" for alias in node.names)


def _uninstalled_file(module: ModuleType | None, places: set[Path]) -> Path | None:
    """The file of a module if it is in one of these folders, and not part of an installation."""
    name = getattr(module, "__file__", None)
    if not name or not (file := Path(name).resolve()).is_file():
        return None
    installed = (Path(sys.prefix), Path(sys.base_prefix), Path(__file__).parents[2])
    if "site-packages" in file.parts or any(map(file.is_relative_to, installed)):
        return None
    return file if any(map(file.is_relative_to, places)) else None


def _signature(record: Mapping[str, Any], key: bytes) -> str:
    # Records of earlier releases lack fields that later ones sign, and stay valid.
    signed = {name: record[name] for name in SIGNED if name in record}
    text = json.dumps(signed, sort_keys=True)
    return hmac.new(key, text.encode(), "sha256").hexdigest()


def mac(name: str, program: bytes) -> bytes | None:
    """This user's signature (HMAC-SHA-256) of a compiled program; None if there is no key.

    The signature is valid only on machines with the same instruction set, because XLA compiles for the host's
    CPU.
    """
    key = _key() or _create_key()
    return None if key is None else _mac(key, name, program)


def is_mac(given: bytes, name: str, program: bytes) -> bool:
    """Whether this user has signed a compiled program, on a machine like this one."""
    key = _key()
    return key is not None and hmac.compare_digest(given, _mac(key, name, program))


def _mac(key: bytes, name: str, program: bytes) -> bytes:
    digest = hmac.new(key, f"compiled program {name} {_instruction_set()} ".encode(), "sha256")
    digest.update(program)
    return digest.digest()


@lru_cache(maxsize=1)
def _instruction_set() -> str:
    """The features of the CPU."""
    try:
        lines = Path("/proc/cpuinfo").read_text("utf-8", errors="replace").splitlines()
    except OSError:
        lines = []
    features = next((line for line in lines if line.lower().startswith(("flags", "features"))), "")
    return f"{platform.machine()} {hashlib.sha256(features.encode()).hexdigest()}"


def _key_file() -> Path | None:
    state = home.state_folder()
    return state and state / "key"


def _key() -> bytes | None:
    """The user's key; None if it is missing, or if other users can access it."""
    if not (path := _key_file()):
        return None
    try:
        handle = os.open(path, os.O_RDONLY | os.O_NOFOLLOW)
    except OSError:
        return None
    with os.fdopen(handle, "rb") as file:
        about = os.fstat(file.fileno())
        private = about.st_uid == os.geteuid() and not stat.S_IMODE(about.st_mode) & 0o077
        key = file.read(KEY_BYTES + 1) if private and stat.S_ISREG(about.st_mode) else b""
    return key if len(key) == KEY_BYTES else None


def _create_key() -> bytes | None:
    """Creates the key atomically; None if that fails."""
    if not (file := _key_file()):
        return None
    unfinished = file.with_name(f"{file.name}.{secrets.token_hex(4)}")
    try:
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        handle = os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(handle, "wb") as made:
            made.write(secrets.token_bytes(KEY_BYTES))
        # Another process may have created the key at the same time; the first one is kept.
        with contextlib.suppress(FileExistsError):
            os.link(unfinished, file)
        unfinished.unlink()
    except OSError:
        return None
    return _key()
