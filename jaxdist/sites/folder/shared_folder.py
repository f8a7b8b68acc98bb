"""The folder that sites share. With keys, its files are signed and sealed for their training and their name.

A file's name includes the site and the round, so such a file is valid under no other name.
"""

import errno
import hashlib
import json
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from jaxdist import limits
from jaxdist.errors import Refused
from jaxdist.sites import sealing
from jaxdist.sites.folder.traffic import Traffic
from jaxdist.sites.signing import Signer, strip_signature
from jaxdist.storage import paths

CHECKSUM_BYTES = 32
# All files that a site may write, where S is a site and N a round. docs/reference/site_reference.md has their
# fields, and a test compares that page with a real folder.
ALLOWED = (
    *("training.json", "joint.json", "inputs/S", "inputs/agreed", "privacy/S", "joined/S"),
    *("messages/S/N.head", "messages/S/arrays/N/*", "snapshots/S/N.head", "snapshots/S/arrays/N/*"),
    *("experiment.json", "initial/owner", "initial/S/N.head", "initial/S/arrays/N/*"),
    *("slices/N/plans/N", "slices/N/N/S.head", "slices/N/N/arrays/S/*"),
    *("members/N", "history/N", "reports/S/N", "verdicts/N", "returning/*", "jobs/S/*"),
)
# A file in one of these folders belongs to the site in its path.
OWNED = re.compile(r"(?:messages|snapshots|initial|reports|inputs|privacy|joined)/([0-9]+)(?:/|$)")
# Any site may decide a round or a plan, and names itself in the field `by`.
DECIDED = re.compile(r"members/|slices/[0-9]+/plans/")


def classify_file(name: str) -> str:
    """The entry of `ALLOWED` that a file belongs to. Any other name is a bug.

    >>> classify_file("messages/3/12.head")
    'messages/S/N.head'
    """
    for kind in ALLOWED:
        pattern = re.sub("[SN]", "[0-9]+", re.escape(kind)).replace(r"\*", "[^/]+")
        if re.fullmatch(pattern, name):
            return kind
    raise AssertionError(f"{name} is not among the files that may leave a site")


class Invalid(Refused):
    """A file in the shared folder is damaged, or is not what a site of this training has written there."""


@dataclass(frozen=True)
class Shared:
    """The folder of a training; files are named by their relative paths.

    Attributes:
      root: its path or URL.
      key: the key that the sites share. With None, files are not encrypted.
      training: the random name of the training.
      has_checkpoints: whether the training was started by an earlier release, whose messages were
        checkpoints.
      signer: signs and verifies the files. Without it and without a key, they have checksums.
      is_unverified: whether the files are signed, and are read without a `signer`.
      traffic: the bytes that have gone through this object.
    """

    root: Path
    key: bytes | None = field(default=None, repr=False)
    training: str = ""
    has_checkpoints: bool = False
    signer: Signer | None = None
    is_unverified: bool = False
    traffic: Traffic = field(default_factory=Traffic, repr=False, compare=False)

    @property
    def is_authenticated(self) -> bool:
        """Whether the files are sealed or signed."""
        return self.key is not None or self.signer is not None or self.is_unverified

    def path(self, name: str) -> Path:
        """The path of a file or a folder."""
        return self.root.joinpath(*name.split("/"))

    def list_numbers(self, folder: str, suffix: str = "") -> list[int]:
        """The sorted numbers that name the files in a folder, without their suffix."""
        names = (path.name for path in paths.children(self.path(folder)))
        stems = (name.removesuffix(suffix) for name in names if name.endswith(suffix))
        return sorted(int(x) for x in stems if x.isascii() and x.isdecimal() and len(x) < 19)

    def write(self, name: str, data: bytes) -> bytes:
        """Writes a file atomically, sealed or with a checksum, and returns the bytes that are stored."""
        stored = self._protect(name, data)
        self.write_plain(name, stored)
        return stored

    def create(self, name: str, data: bytes) -> bool:
        """As `write`, but returns False if the file exists."""
        return self.create_plain(name, self._protect(name, data))

    def create_plain(self, name: str, data: bytes) -> bool:
        """As `write_plain`, but returns False if the file exists."""
        self.traffic.count_upload(name, len(data))
        return paths.create(self._prepare_path(name), data)

    def _protect(self, name: str, data: bytes) -> bytes:
        return (
            self.seal(name, data) if self.is_authenticated else _compute_checksum(name, data) + data
        )

    def _prepare_path(self, name: str) -> Path:
        classify_file(name)  # It raises an error for a file that must not leave the site.
        paths.make(self.path(name).parent)
        return self.path(name)

    def read(self, name: str) -> bytes | memoryview:
        """Reads and verifies a file that `write` has written.

        Raises:
          FileNotFoundError: there is no such file.
          Invalid: it is not what was written.
        """
        data = self.unseal(name, self.read_plain(name))
        if self.is_authenticated:
            return data
        content = memoryview(data)[CHECKSUM_BYTES:]
        if data[:CHECKSUM_BYTES] != _compute_checksum(name, content):
            raise Invalid(f"{self.path(name)} is damaged")
        return content

    def write_json(self, name: str, value: Any) -> None:
        """Writes JSON, which is encrypted if there is a key."""
        self.write_plain(name, self.seal(name, json.dumps(value).encode()))

    def create_json(self, name: str, value: Any) -> bool:
        """As `write_json`, but returns False if the file exists."""
        return self.create_plain(name, self.seal(name, json.dumps(value).encode()))

    def read_json(self, name: str) -> Any:
        """Reads what `write_json` has written; None if there is no such file.

        Raises:
          Invalid: it is no JSON, or not sealed for this place.
        """
        try:
            text = self.unseal(name, self.read_plain(name))
        except FileNotFoundError:
            return None
        try:
            return limits.parsed_json(text, name)
        except ValueError:
            raise Invalid(f"{self.path(name)} was not written by jaxdist") from None

    def seal(self, name: str, data: bytes) -> bytes:
        """Signs and encrypts data for a file name; without keys, returns the data unchanged."""
        if self.signer is not None:
            data = self.signer.sign(data, self._make_context(name))
        return data if self.key is None else sealing.seal(self.key, data, self._make_context(name))

    def unseal(self, name: str, stored: bytes) -> bytes:
        """The reverse of `seal`; raises `Invalid`."""
        return self.verify(name, self.decrypt(name, stored))

    def verify(self, name: str, signed: bytes) -> bytes:
        """Returns the data without their signature, or raises `Invalid`.

        The keys of the reader decide whether a signature is needed, and never the file.
        """
        if self.signer is None:
            return strip_signature(signed) if self.is_unverified else signed
        author = self.signer.find_author(signed, self._make_context(name))
        if author is None:
            raise Invalid(
                f"{self.path(name)} was altered, copied from elsewhere, or not signed by a member"
            )
        data = strip_signature(signed)
        owner = _find_owner(name, data)
        if owner not in (None, author):
            raise Invalid(
                f"{self.path(name)} was signed by site {author} in the name of site {owner}"
            )
        return data

    def decrypt(self, name: str, stored: bytes) -> bytes:
        """Returns the data with their signature, if they have one, or raises `Invalid`."""
        data = (
            stored
            if self.key is None
            else sealing.unseal(self.key, stored, self._make_context(name))
        )
        if data is None:
            raise Invalid(
                f"{self.path(name)} was altered, copied from elsewhere, or written without the key"
            )
        return data

    def _make_context(self, name: str) -> bytes:
        return json.dumps(["jaxdist", self.training, name]).encode()

    def write_plain(self, name: str, data: bytes) -> None:
        """Writes a file as it is."""
        self.traffic.count_upload(name, len(data))
        paths.write(self._prepare_path(name), data)

    def read_plain(self, name: str) -> bytes:
        """Reads a file as it is."""
        try:
            data = paths.read(self.path(name))
        except IsADirectoryError, NotADirectoryError:
            raise Invalid(f"{self.path(name)} is not a file") from None
        except OSError as error:
            if error.errno == errno.ESTALE:  # NFS reports this if another host removes an open file
                raise FileNotFoundError(name) from None
            raise
        self.traffic.count_download(len(data))
        return data


def _find_owner(name: str, data: bytes) -> int | None:
    """The only site that may have written a file; None if any member may."""
    match = OWNED.match(name)
    if match:
        return int(match[1])
    if DECIDED.match(name):
        decided_by = json.loads(data).get("by", -1)
        return None if decided_by < 0 else decided_by
    return None


def _compute_checksum(name: str, data: bytes | memoryview) -> bytes:
    checksum = hashlib.sha256(name.encode())
    checksum.update(data)
    return checksum.digest()
