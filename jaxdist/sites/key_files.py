"""Reads a site's signing key and the file of members, which hold keys in the formats of OpenSSH."""

import os
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple

from jaxdist.errors import Refused
from jaxdist.sites import sealing
from jaxdist.sites.signing import Signer, SiteIdentity
from jaxdist.storage import home, paths

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

KEY_VARIABLE = "JAXDIST_SIGNING_KEY_FILE"
MEMBERS_VARIABLE = "JAXDIST_MEMBERS_FILE"
MEMBERS_ADVICE = "put the line that jaxdist key FILE --site N prints for each site into it"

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
        path = home.expanded(os.fspath(file)).resolve()
        if not paths.is_remote(root) and path.is_relative_to(root.resolve()):
            raise Refused(
                f"{file} is in the shared folder, which others can read and change: keep it at the site"
            )

    members = read_members(members_file)
    if len(members) != sites:
        raise Refused(
            f"{members_file} lists {len(members)} keys for sites={sites}: {MEMBERS_ADVICE}"
        )
    private_key = _read_private_key(key_file, site)
    if private_key.public_key() != members[site].public_key:
        raise Refused(
            f"{key_file} is not the key that {members_file} lists for site {site}: give this site its own "
            f"key and its own number, or, if the key is new, put {key_file}.pub in place of its old line"
        )
    return Signer(members, site, private_key)


def read_members(file: File) -> list[SiteIdentity]:
    """Parses lines such as `0 ssh-ed25519 AAAA... north`, in any order. A comment begins with `#`."""
    serialization, ed25519 = _import_cryptography()
    from cryptography.exceptions import UnsupportedAlgorithm

    text = sealing.read_text(home.expanded(os.fspath(file)), advice=MEMBERS_ADVICE)
    if "PRIVATE KEY" in text:
        raise Refused(
            f"{file} holds a private key, which must be replaced if it has left its site: expected the "
            "lines of the .pub files"
        )
    members: dict[int, SiteIdentity] = {}
    for line_number, line in enumerate(text.splitlines(), start=1):
        words = line.lstrip("\ufeff").split()
        if not words or words[0].startswith("#"):
            continue
        try:
            number, kind, encoded, *name = words
            site = int(number)
            public_key: Any = serialization.load_ssh_public_key(f"{kind} {encoded}".encode())
        except (ValueError, UnsupportedAlgorithm):
            raise _make_line_error(file, line_number) from None
        if not isinstance(public_key, ed25519.Ed25519PublicKey):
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


def _read_private_key(file: File, site: int) -> "Ed25519PrivateKey":
    serialization, ed25519 = _import_cryptography()
    from cryptography.exceptions import UnsupportedAlgorithm

    advice = f"name the file that jaxdist key FILE --site {site} has written"
    text = sealing.read_text(home.expanded(os.fspath(file)), advice=advice)
    try:
        key: Any = serialization.load_ssh_private_key(text.encode(), password=None)
    except (ValueError, TypeError, UnsupportedAlgorithm):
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
