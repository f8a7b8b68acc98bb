"""What a site signs with each update: the hash of the previous record, and its privacy guarantee.

An attestation is the signed data of `Header.signature`, which were empty in release 0.5. So nobody can strip
it, and a site of that release verifies it and copies it into its records.
"""

import hashlib
import json
from typing import NamedTuple

from jaxdist.errors import Refused
from jaxdist.sites.folder import rounds
from jaxdist.sites.folder.declarations import Guarantee
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.sites.protocol.records import CountedUpdate, Round
from jaxdist.sites.signing import strip_signature


class Attestation(NamedTuple):
    """What a site vouches for.

    Attributes:
      previous: the hash of the record of the round before the update; empty if the site has none.
      guarantee: None if the site has no differential privacy.
    """

    previous: str
    guarantee: Guarantee | None


def hash_record(record: Round) -> str:
    """The hash of what a round has decided, whichever site has written it down and when."""
    updates = [
        [x.site, x.number, x.step, x.weight, x.steps, x.token, x.signature]
        for x in record.deliveries
    ]
    fields = [
        record.before,
        record.version,
        record.step,
        record.last_step,
        record.is_opening,
        updates,
    ]
    return hashlib.sha256(json.dumps(fields).encode()).hexdigest()


def attest(shared: Shared, number: int, version: str, guarantee: Guarantee | None) -> bytes:
    """The attestation for an update of a round, which starts from a version of the model."""
    record = rounds.read(shared, number - 1)
    previous = ""
    # A record that leaves the version as it is only stands in for one that the folder has lost.
    if record is not None and record.version == version and record.before != version:
        previous = hash_record(record)
    return json.dumps(Attestation(previous, guarantee)._asdict()).encode()


def read_attestation(update: CountedUpdate) -> Attestation | None:
    """The attestation of an update whose signature has been verified; None if release 0.5 has sent it."""
    data = strip_signature(bytes.fromhex(update.signature))
    if not data:
        return None
    try:
        fields = json.loads(data)
        guarantee = Guarantee(*map(float, fields["guarantee"])) if fields["guarantee"] else None
        return Attestation(fields["previous"], guarantee)
    except KeyError, TypeError, ValueError:
        raise Refused(
            f"site {update.site} has signed an update for round {update.number} that jaxdist has not written"
        ) from None
