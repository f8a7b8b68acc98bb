"""Signs the record and the compiled programs of a run, so that only the user's own are executed.

A config is a program, and the record of a run names one. A run's folder may come from somebody else: as a
copy, a download or an archive. Its author controls the record, the text of the config in it, the path, and
even the file at that path, which belongs to the user who unpacked the archive. So neither the text nor the
owner of the file shows that it is safe to execute.

Each user therefore has a private key outside of all run folders. Records are signed with it: path and text of
the config, its keywords, and the checksums of its modules. The config named in a record is executed only if
the signature is valid and the file still has the same program. Otherwise the user must name a config with
`--config FILE`, and the folder provides only data: keywords and arrays. Files inside a run's folder are never
executed, even if the user names them. Runs of the first release have no signature, so they need `--config`.

This does not protect against an attacker who can write to the user's own files. Modules that the config
imports are found by Python's usual rules.
"""

import contextlib
import hashlib
import hmac
import json
import os
import platform
import secrets
import stat
from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any

from jaxdist.storage import home

KEY_BYTES = 32
SIGNED = ("config", "keywords", "source", "modules")


def sign(record: Mapping[str, Any]) -> str:
    """Signs a record with the user's key, which is created if missing; empty if that is not possible."""
    key = _read_key() or _create_key()
    return _compute_record_mac(record, key) if key else ""


def is_signed_by_user(record: Mapping[str, Any]) -> bool:
    """Whether a record has a valid signature of this user."""
    key = _read_key()
    signature = record.get("signature")
    if key is None or not isinstance(signature, str):
        return False
    return hmac.compare_digest(_compute_record_mac(record, key).encode(), signature.encode())


def _compute_record_mac(record: Mapping[str, Any], key: bytes) -> str:
    # Records of earlier releases lack fields that later ones sign, and stay valid.
    signed = {name: record[name] for name in SIGNED if name in record}
    text = json.dumps(signed, sort_keys=True)
    return hmac.new(key, text.encode(), "sha256").hexdigest()


def sign_program(name: str, program: bytes) -> bytes | None:
    """This user's signature (HMAC-SHA-256) of a compiled program; None if there is no key.

    The signature is valid only on machines with the same instruction set, because XLA compiles for the host's
    CPU.
    """
    key = _read_key() or _create_key()
    return None if key is None else _compute_program_mac(key, name, program)


def is_signed_program(signature: bytes, name: str, program: bytes) -> bool:
    """Whether this user has signed a compiled program, on a machine like this one."""
    key = _read_key()
    return key is not None and hmac.compare_digest(
        signature, _compute_program_mac(key, name, program)
    )


def _compute_program_mac(key: bytes, name: str, program: bytes) -> bytes:
    digest = hmac.new(
        key, f"compiled program {name} {_describe_instruction_set()} ".encode(), "sha256"
    )
    digest.update(program)
    return digest.digest()


@lru_cache(maxsize=1)
def _describe_instruction_set() -> str:
    """The features of the CPU."""
    try:
        lines = Path("/proc/cpuinfo").read_text("utf-8", errors="replace").splitlines()
    except OSError:
        lines = []
    features = next((line for line in lines if line.lower().startswith(("flags", "features"))), "")
    return f"{platform.machine()} {hashlib.sha256(features.encode()).hexdigest()}"


def _find_key_file() -> Path | None:
    state = home.state_folder()
    return None if state is None else state / "key"


def _read_key() -> bytes | None:
    """The user's key; None if it is missing, or if other users can access it."""
    path = _find_key_file()
    if path is None:
        return None
    try:
        handle = os.open(path, os.O_RDONLY | os.O_NOFOLLOW)
    except OSError:
        return None
    with os.fdopen(handle, "rb") as file:
        status = os.fstat(file.fileno())
        is_private = status.st_uid == os.geteuid() and not stat.S_IMODE(status.st_mode) & 0o077
        key = file.read(KEY_BYTES + 1) if is_private and stat.S_ISREG(status.st_mode) else b""
    return key if len(key) == KEY_BYTES else None


def _create_key() -> bytes | None:
    """Creates the key atomically; None if that fails."""
    file = _find_key_file()
    if file is None:
        return None
    unfinished = file.with_name(f"{file.name}.{secrets.token_hex(4)}")
    try:
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        handle = os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(handle, "wb") as stream:
            stream.write(secrets.token_bytes(KEY_BYTES))
        # Another process may have created the key at the same time; the first one is kept.
        with contextlib.suppress(FileExistsError):
            os.link(unfinished, file)
        unfinished.unlink()
    except OSError:
        return None
    return _read_key()
