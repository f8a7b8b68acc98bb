"""Reads a site's signing key and the file of members, which hold keys in the formats of OpenSSH."""

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple

from jaxdist import limits
from jaxdist.errors import Refused
from jaxdist.sites import sealing
from jaxdist.sites.signing import Signer, SiteIdentity
from jaxdist.storage import home, paths
from jaxdist.storage.text_files import as_utf8
from jaxdist.storage.toml_options import read_options

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import (
        Ed25519PrivateKey,
        Ed25519PublicKey,
    )

KEY_VARIABLE = "JAXDIST_SIGNING_KEY_FILE"
MEMBERS_VARIABLE = "JAXDIST_MEMBERS_FILE"
MEMBERS_ADVICE = "put the line that jaxdist key FILE --site N prints for each site into it"
MEMBERS = "members"  # The table of a consortium file.
MEMBERS_TABLE = re.compile(rf"""[\s\["']*{MEMBERS}\b""")
CONSORTIUM_ADVICE = f"put the lines that jaxdist key FILE --name NAME prints below [{MEMBERS}]"

File = str | os.PathLike[str]


class Keys(NamedTuple):
    """All that opens a shared folder.

    Attributes:
      shared_key: the key that encrypts its files; None if they are not encrypted.
      signer: its members; None if its files are not signed.
      is_unverified: whether to read signed files without a `signer`, only to show their status.
    """

    shared_key: bytes | None = None
    signer: Signer | None = None
    is_unverified: bool = False


NO_KEYS = Keys()


def new_signing_key() -> tuple[str, str]:
    """The texts of a random private key and of its public key."""
    serialization, ed25519 = _import_cryptography()
    key = ed25519.Ed25519PrivateKey.generate()
    private = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.OpenSSH,
        serialization.NoEncryption(),
    )
    public = key.public_key().public_bytes(
        serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH
    )
    return private.decode(), public.decode()


def check_path(name: str, file: object) -> None:
    """Rejects a value that is no local path. It shows none, because it may be the key itself."""
    text = os.fsdecode(file) if isinstance(file, str | os.PathLike) else ""
    if not text or "PRIVATE KEY" in text or "://" in text:
        raise Refused(
            f"{name} is not the path of a local file: keep that file at the site, and name it"
        )


def read_signer(
    key_file: File | None, members_file: File | None, *, site: int, sites: int, root: Path
) -> Signer | None:
    """Reads both files, or else those that the environment names; None if there is neither.

    Raises:
      Refused: only one is given, one is unreadable or in the shared folder `root`, or they do not fit.
    """
    key_file = key_file or os.environ.get(KEY_VARIABLE)
    members_file = members_file or os.environ.get(MEMBERS_VARIABLE)
    if key_file is None and members_file is None:
        return None
    if not (key_file and members_file):
        raise Refused(
            "signing needs both the key of this site and the file of members: write signing_key_file= and "
            f"members_file=, or set {KEY_VARIABLE} and {MEMBERS_VARIABLE}"
        )
    for name, file in (KEY_VARIABLE, key_file), (MEMBERS_VARIABLE, members_file):
        check_path(name, file)
        path = home.expand_home(os.fspath(file)).resolve()
        if not paths.is_remote(root) and path.is_relative_to(root.resolve()):
            raise Refused(
                f"{file} is in the shared folder, which others can read and change: keep it at the site"
            )

    members = read_members(members_file)
    if len(members) != sites:
        raise Refused(
            f"{members_file} lists {len(members)} keys for sites={sites}: {MEMBERS_ADVICE}"
        )
    private_key = _read_private_key(key_file, f"--site {site}")
    if private_key.public_key() != members[site].public_key:
        raise Refused(
            f"{key_file} is not the key that {members_file} lists for site {site}: give this site its own "
            f"key and its own number, or, if the key is new, put {key_file}.pub in place of its old line"
        )
    return Signer(members, site, private_key)


def find_site(key_file: File, members: Sequence[SiteIdentity], members_file: File) -> int:
    """The number of the member that has a signing key."""
    check_path("signing_key_file", key_file)
    public_key = _read_private_key(key_file, "--name NAME").public_key()
    for site, member in enumerate(members):
        if member.public_key == public_key:
            return site
    names = ", ".join(member.name for member in members)
    raise Refused(
        f"{key_file} is the key of no member of {members_file} ({names}): name the key of this site, or let "
        f"all sites add the line in {key_file}.pub to [{MEMBERS}]"
    )


def read_consortium(file: File) -> dict[str, Any]:
    """The entries of a consortium file; empty for a plain file of members."""
    text = _read_public_text(file)
    if not any(MEMBERS_TABLE.match(line) for line in text.splitlines()):
        return {}
    entries = read_options(file)
    if not (isinstance(entries.get(MEMBERS), Mapping) and entries[MEMBERS]):
        raise Refused(f"{file} has no members: {CONSORTIUM_ADVICE}")
    return entries


def read_members(file: File) -> list[SiteIdentity]:
    """The members in the order of their numbers, which in a consortium file is that of their lines."""
    entries = read_consortium(file)
    if not entries:
        return _read_numbered_members(file)

    members: list[SiteIdentity] = []
    for name, text in entries[MEMBERS].items():
        public_key = _parse_public_key(str(text).strip())
        if public_key is None:
            raise Refused(
                f"the member {name} in {file} has no public Ed25519 key: {CONSORTIUM_ADVICE}, and the "
                "options above the first table"
            )
        if any(public_key == member.public_key for member in members):
            raise Refused(f"the member {name} in {file} repeats a key: give each site its own")
        members.append(SiteIdentity(public_key, name))
    return members


def _read_public_text(file: File) -> str:
    try:
        content = limits.file_bytes(home.expand_home(os.fspath(file)), limits.SMALL_FILE_BYTES)
    except OSError as error:
        raise Refused(f"{file} cannot be read: {error.strerror}; {MEMBERS_ADVICE}") from None
    text = as_utf8(content).decode(errors="replace")
    if "PRIVATE KEY" in text:
        raise Refused(
            f"{file} holds a private key, which must be replaced if it has left its site: expected the "
            "lines of the .pub files"
        )
    if sealing.contains_key(text):
        raise Refused(
            f"{file} holds the secret key of the sites: expected only the path of its file"
        )
    return text


def _parse_public_key(text: str) -> "Ed25519PublicKey | None":
    serialization, ed25519 = _import_cryptography()
    from cryptography.exceptions import UnsupportedAlgorithm

    try:
        public_key: Any = serialization.load_ssh_public_key(text.encode())
    except ValueError, UnsupportedAlgorithm:
        return None
    return public_key if isinstance(public_key, ed25519.Ed25519PublicKey) else None


def _read_numbered_members(file: File) -> list[SiteIdentity]:
    """Parses lines such as `0 ssh-ed25519 AAAA... north`, in any order. A comment begins with `#`."""
    members: dict[int, SiteIdentity] = {}
    for line_number, line in enumerate(_read_public_text(file).splitlines(), start=1):
        words = line.lstrip("\ufeff").split()
        if not words or words[0].startswith("#"):
            continue
        try:
            number, kind, encoded, *name = words
            site = int(number)
        except ValueError:
            raise _make_line_error(file, line_number) from None
        public_key = _parse_public_key(f"{kind} {encoded}")
        if public_key is None:
            raise _make_line_error(file, line_number)
        if site in members or any(public_key == x.public_key for x in members.values()):
            raise Refused(
                f"line {line_number} of {file} repeats a site or a key: expected one line for each site, "
                "with a key of its own"
            )
        members[site] = SiteIdentity(public_key, " ".join(name))

    missing = set(range(len(members) or 1)) - members.keys()
    if missing:
        raise Refused(f"{file} has no line for site {min(missing)}: {MEMBERS_ADVICE}")
    return [members[site] for site in sorted(members)]


def _make_line_error(file: File, line_number: int) -> Refused:
    return Refused(
        f"line {line_number} of {file} is not a site's number, ssh-ed25519 and a public key: "
        f"{MEMBERS_ADVICE}"
    )


def _read_private_key(file: File, flag: str) -> "Ed25519PrivateKey":
    serialization, ed25519 = _import_cryptography()
    from cryptography.exceptions import UnsupportedAlgorithm

    advice = f"name the file that jaxdist key FILE {flag} has written"
    text = sealing.read_text(home.expand_home(os.fspath(file)), advice=advice)
    try:
        key: Any = serialization.load_ssh_private_key(text.encode(), password=None)
    except ValueError, TypeError, UnsupportedAlgorithm:
        key = None
    if not isinstance(key, ed25519.Ed25519PrivateKey):
        raise Refused(f"{file} holds no private Ed25519 key without a passphrase: {advice}")
    return key


def _import_cryptography() -> tuple[ModuleType, ModuleType]:
    try:
        from cryptography.hazmat.primitives import serialization
        from cryptography.hazmat.primitives.asymmetric import ed25519
    except ImportError:
        raise Refused(sealing.NEEDS_PACKAGE) from None
    return serialization, ed25519
