"""The header of a message or a snapshot, which can be read without its arrays and without JAX."""

import json
from collections.abc import Sequence
from typing import Any, NamedTuple

from jaxdist.sites.folder.pieces import FILE_BYTES
from jaxdist.sites.folder.rounds import parse_fields
from jaxdist.sites.folder.shared_folder import Invalid, Shared
from jaxdist.sites.protocol.records import CountedUpdate, Header
from jaxdist.sites.protocol.requests import MESSAGES, SLICES, SNAPSHOTS
from jaxdist.storage import manifest, paths

HEAD = ".head"
HEADER_KEY = "stamp"  # Released versions store the header under this key.


class HeadFile(NamedTuple):
    """The file with the header of a message, which is written last and so commits the message.

    Attributes:
      header: what the protocol knows of the message.
      leaves: its arrays, as lists of the fields of `pieces.Leaf`. None means that an earlier release wrote
        the message as a checkpoint.
      codec: the compression of its files; empty if they are not compressed.
      sliced: the arrays of each of its slices, like `leaves`.
      file_bytes: the largest size of its files, before their compression.
    """

    header: Header
    leaves: list[Any] | None
    codec: str = ""
    sliced: Sequence[Any] = ()
    file_bytes: int = FILE_BYTES


def message_folder(site: int) -> str:
    """The folder of the messages of a site."""
    return f"{MESSAGES}/{site}"


def snapshot_folder(site: int) -> str:
    """The folder of the outer states that a site has stored."""
    return f"{SNAPSHOTS}/{site}"


def list_rounds(shared: Shared, folder: str) -> list[int]:
    """The rounds for which a folder has a header, valid or not, oldest first."""
    old = manifest.list_saved_steps(shared.path(folder)) if shared.has_checkpoints else []
    return sorted({*shared.list_numbers(folder, HEAD), *old})


def sign_update(shared: Shared, number: int, header: Header, attestation: bytes = b"") -> Header:
    """Adds the short signature by which the record of a round proves that this site has sent an update."""
    if shared.signer is None:
        return header
    signature = shared.signer.sign(attestation, _describe_update(shared, number, header))
    return header._replace(signature=signature.hex())


def is_update_signed(
    shared: Shared, site: int, number: int, update: Header | CountedUpdate
) -> bool:
    """Whether an update has the signature of a site, or needs none."""
    if shared.signer is None:
        return True
    try:
        signature = bytes.fromhex(update.signature)
    except ValueError:
        return False
    return shared.signer.find_author(signature, _describe_update(shared, number, update)) == site


def _describe_update(shared: Shared, number: int, update: Header | CountedUpdate) -> bytes:
    return json.dumps(["update", shared.training, number, update.token, update.steps]).encode()


def write_head_file(shared: Shared, folder: str, number: int, head: HeadFile) -> None:
    """Writes the header of a message. Of the sites that publish the same slice, the first one wins."""
    fields = {
        HEADER_KEY: head.header._asdict(),
        "leaves": head.leaves,
        "codec": head.codec,
        "sliced": head.sliced,
        "file_bytes": head.file_bytes,
    }
    write = shared.create if folder.startswith(SLICES) else shared.write
    write(f"{folder}/{number}{HEAD}", json.dumps(fields).encode())


def read_head_file(shared: Shared, folder: str, number: int) -> HeadFile | None:
    """Reads the head file of a round in a folder; None if there is none.

    Raises:
      Invalid: it is damaged, or not sealed for this place.
    """
    try:
        fields = json.loads(bytes(shared.read(f"{folder}/{number}{HEAD}")))
    except FileNotFoundError:
        old = shared.path(f"{folder}/{number}")
        if shared.has_checkpoints and paths.exists(old / manifest.MANIFEST):
            return HeadFile(parse_fields(Header, manifest.read_extra(old)), None)
        return None

    header = parse_fields(Header, fields[HEADER_KEY])
    kind, _, site = folder.partition("/")
    if kind == MESSAGES and not is_update_signed(shared, int(site), number, header):
        raise Invalid(f"{shared.path(folder)} has no signature for the record of round {number}")
    return HeadFile(
        header,
        fields["leaves"],
        fields["codec"],
        fields.get("sliced", ()),
        fields.get("file_bytes", FILE_BYTES),
    )


def read_header(shared: Shared, folder: str, number: int) -> Header | None:
    """Reads the header of a round in a folder; None if it is missing or invalid."""
    try:
        head = read_head_file(shared, folder, number)
    except ValueError:
        return None
    return None if head is None else head.header
