"""Signs what a site writes, and verifies who has written a file, with Ed25519 of `cryptography`.

A signed file has the number of its author, the signature, and then the data. The signature covers the hash
of the data, the author, the list of members, and a context that names the training and the file.
"""

import hashlib
import json
import struct
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import (
        Ed25519PrivateKey,
        Ed25519PublicKey,
    )

HEADER = struct.Struct(">I64s")  # The author and the signature.


class SiteIdentity(NamedTuple):
    """A line of the file of members. The name is only shown to users."""

    public_key: "Ed25519PublicKey"
    name: str


@dataclass(frozen=True)
class Signer:
    """The members of a training, and the key of this one.

    Attributes:
      members: the identity of each site, in order.
      site: the number of this site.
      private_key: its key; None for a reader that writes nothing.
    """

    members: Sequence[SiteIdentity]
    site: int = 0
    private_key: "Ed25519PrivateKey | None" = field(default=None, repr=False)

    @cached_property
    def members_hash(self) -> str:
        """Names the keys of all members, and their order."""
        keys = (member.public_key.public_bytes_raw() for member in self.members)
        return hashlib.sha256(b"".join(keys)).hexdigest()

    @property
    def fingerprints(self) -> str:
        """A short hash of each key, by which an error message finds the one that differs."""
        keys = (member.public_key.public_bytes_raw() for member in self.members)
        return " ".join(hashlib.sha256(key).hexdigest()[:8] for key in keys)

    def sign(self, data: bytes, context: bytes) -> bytes:
        """Returns the data behind their signature."""
        assert self.private_key is not None, "a reader writes nothing"
        signature = self.private_key.sign(self._make_statement(self.site, data, context))
        return HEADER.pack(self.site, signature) + data

    def find_author(self, signed: bytes, context: bytes) -> int | None:
        """The member that has signed these very bytes for this context; None if none has."""
        from cryptography.exceptions import InvalidSignature

        if len(signed) < HEADER.size:
            return None
        author, signature = HEADER.unpack_from(signed)
        if author >= len(self.members):
            return None
        statement = self._make_statement(author, memoryview(signed)[HEADER.size :], context)
        try:
            self.members[author].public_key.verify(signature, statement)
        except InvalidSignature:
            return None
        return author

    def _make_statement(self, author: int, data: bytes | memoryview, context: bytes) -> bytes:
        data_hash = hashlib.sha256(data).hexdigest()
        fields = ["jaxdist signature 1", self.members_hash, author, context.decode(), data_hash]
        return json.dumps(fields).encode()


def strip_signature(signed: bytes) -> bytes:
    """The data of a signed file. This verifies nothing."""
    return signed[HEADER.size :]
