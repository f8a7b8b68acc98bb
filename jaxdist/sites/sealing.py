"""The key that sites share, and the encryption with it: AES-256-GCM of the package `cryptography`."""

import codecs
import os
import re
import secrets
from pathlib import Path
from typing import Any

from jaxdist.errors import Refused
from jaxdist.storage import home

VARIABLE = "JAXDIST_KEY"
PREFIX = "jaxdist-key-"
NONCE_BYTES = 12
TAG_BYTES = 16
_KEY = re.compile(rf"{PREFIX}([0-9a-f]{{64}})", re.IGNORECASE)
_LONGEST_BYTES = 2**20  # The largest file of keys that is read.
NEEDS_PACKAGE = "a key needs the package cryptography; run pip install 'jaxdist[sealed]'"


def new_key() -> str:
    """A random key of 256 bits, as the text of its file."""
    return f"{PREFIX}{secrets.token_hex(32)}\n"


def read_key(file: str | os.PathLike[str] | None) -> bytes | None:
    """The key in a file, or else in the environment; None if there is neither.

    Raises:
      Refused: the file cannot be read or holds no key, or `cryptography` is missing. No message shows a key.
    """
    if file is not None:
        check_name(file)
        path = home.expand_home(os.fspath(file))
        advice = (
            f"copy the key of the other sites there, or run jaxdist key {path} for a new training"
        )
        text = read_text(path, advice=advice)
        source = f"the key file {file}"
    elif VARIABLE in os.environ:
        text = os.environ[VARIABLE]
        source = f"the environment variable {VARIABLE}"
    else:
        return None

    # Editors and mail programs add quotes and white space, and break lines.
    match = _KEY.fullmatch("".join(text.split()).strip("\"'"))
    if match is None:
        raise Refused(
            f"{source} holds no key: expected {PREFIX} and 64 hexadecimal digits; run jaxdist key sites.key "
            "at one site, and give the others a copy"
        )
    key = bytes.fromhex(match[1])
    _make_cipher(key)  # A missing package is reported now, and not in the first round.
    return key


def contains_key(text: str) -> bool:
    """Whether a text has a shared key anywhere in it."""
    return bool(_KEY.search(text))


def check_name(file: Any) -> None:
    """Rejects a `key_file` that is not a path, especially the key itself, which a run would record."""
    if not isinstance(file, str | os.PathLike) or not os.fspath(file):
        raise Refused('key_file is not a path; write key_file="sites.key", or None for no key')
    if contains_key(os.fsdecode(file)):
        raise Refused(
            f'key_file is a key: expected the path of its file; write key_file="sites.key", or set {VARIABLE}'
        )


def read_text(file: Path, *, advice: str) -> str:
    """Reads a file of keys in UTF-8 or UTF-16; the error for a missing one ends with `advice`."""
    try:
        with file.open("rb") as handle:
            data = handle.read(_LONGEST_BYTES)
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", error)
        raise Refused(f"the key file {file} cannot be read: {reason}; {advice}") from None
    is_wide = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return data.decode("utf-16" if is_wide else "utf-8-sig", "replace")


def _make_cipher(key: bytes) -> Any:
    try:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM
    except ImportError:
        raise Refused(NEEDS_PACKAGE) from None
    return AESGCM(key)


def seal(key: bytes, data: bytes, context: bytes) -> bytes:
    """Encrypts data under a random nonce, and authenticates them together with their context.

    >>> key = bytes(32)
    >>> sealed = seal(key, b"update", b"round 1")
    >>> unseal(key, sealed, b"round 1"), unseal(key, sealed, b"round 2")
    (b'update', None)
    """
    nonce = secrets.token_bytes(NONCE_BYTES)
    return nonce + _make_cipher(key).encrypt(nonce, data, context)


def unseal(key: bytes, sealed: bytes, context: bytes) -> bytes | None:
    """The data that `seal` has encrypted; None unless key, context and every byte are the same."""
    cipher = _make_cipher(key)
    from cryptography.exceptions import InvalidTag

    if len(sealed) < NONCE_BYTES + TAG_BYTES:
        return None
    try:
        return cipher.decrypt(sealed[:NONCE_BYTES], memoryview(sealed)[NONCE_BYTES:], context)
    except InvalidTag:
        return None
