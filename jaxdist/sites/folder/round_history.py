"""Keeps the signed records of all rounds at a site, and verifies them later without the shared folder."""

import contextlib
import json
from collections.abc import Iterator, Mapping
from pathlib import Path

from jaxdist.errors import Refused
from jaxdist.sites.folder import agreement, attestations, message_headers, rounds
from jaxdist.sites.folder.shared_folder import Invalid, Shared
from jaxdist.sites.protocol.records import MessageId, Round
from jaxdist.sites.protocol.requests import ROUNDS
from jaxdist.sites.signing import Signer
from jaxdist.storage import paths
from jaxdist.storage.run_files import SIGNED_ROUNDS
from jaxdist.utils.result_warnings import warn

# Old records move to this folder, which no site lists, for sites that have missed them.
HISTORY = "history"


def preserve_record(shared: Shared, number: int) -> None:
    """Copies a record that is about to be removed, unless another site was faster."""
    with contextlib.suppress(FileNotFoundError, Invalid):
        shared.create_plain(f"{HISTORY}/{number}", shared.read_plain(f"{ROUNDS}/{number}"))


def copy_records(shared: Shared, run: Path, newest: int, version: str) -> None:
    """Copies the records that lead to a version of the model into the folder of a run, decrypted."""
    folder = run / SIGNED_ROUNDS
    new_records: dict[int, bytes] = {}
    for number in range(newest, 0, -1):
        with contextlib.suppress(FileNotFoundError, Invalid):
            if _parse_record(shared, number, paths.read(folder / str(number))).version == version:
                break
        download = _download_record(shared, number, version)
        if download is None:
            warn(
                f"{shared.root} has lost the record of round {number}, so {run} cannot be verified"
            )
            break
        new_records[number], record = download
        if record.is_opening:
            break
        version = record.before

    # The oldest comes first, so that a kill leaves no gap.
    paths.make(folder)
    for number in sorted(new_records):
        paths.write(folder / str(number), new_records[number])


def _download_record(shared: Shared, number: int, version: str) -> tuple[bytes, Round] | None:
    for folder in ROUNDS, HISTORY:
        with contextlib.suppress(FileNotFoundError, Invalid):
            signed = shared.decrypt(f"{ROUNDS}/{number}", shared.read_plain(f"{folder}/{number}"))
            record = _parse_record(shared, number, signed)
            if record.version == version:
                return signed, record
    return None


def _parse_record(shared: Shared, number: int, signed: bytes) -> Round:
    return rounds.from_json(json.loads(shared.verify(f"{ROUNDS}/{number}", signed)), number)


def _find_first_round(shared: Shared, run: Path, oldest: int) -> int:
    with contextlib.suppress(Invalid):
        if _parse_record(shared, oldest, paths.read(run / SIGNED_ROUNDS / str(oldest))).is_opening:
            return oldest
    return 1


def verify_records(run: Path, signer: Signer) -> Iterator[Round]:
    """Yields the records of a run, from the first round on, or from the opening record of a continuation.

    Raises:
      Refused: a record is missing, is not signed by a member, does not continue the one before it, counts an
        update that its site has not signed, or is not the record that a later update attests.
    """
    training = agreement.read(run)
    shared = Shared(run, training=str(training.get(agreement.TRAINING)), signer=signer)
    numbers = shared.list_numbers(SIGNED_ROUNDS)
    if not numbers:
        raise Refused(
            f"{run} has no signed rounds: name the workdir of a site that has trained with members_file="
        )
    agreement.check_members(run, training, signer)

    version = ""
    hashes: dict[int, str] = {}
    counted: set[MessageId] = set()
    for number in range(_find_first_round(shared, run, numbers[0]), numbers[-1] + 1):
        file = run / SIGNED_ROUNDS / str(number)
        try:
            record = _parse_record(shared, number, paths.read(file))
        except FileNotFoundError, Invalid:
            raise Refused(
                f"{file} is missing, or no member has signed it for this round: copy it from another site"
            ) from None
        if record.before != version:
            raise Refused(f"{file} does not start from the model of the round before it")
        for update in record.deliveries:
            if not message_headers.is_update_signed(shared, update.site, update.number, update):
                raise Refused(f"{file} counts an update that site {update.site} has not signed")
            if update.number > number or update.message_id in counted:
                raise Refused(f"{file} counts an update of site {update.site} from another round")
            if update.weight and update.steps:
                counted.add(update.message_id)
        _check_attestations(run, record, hashes)
        hashes[number] = attestations.hash_record(record)
        version = record.version
        yield record


def _check_attestations(run: Path, record: Round, hashes: Mapping[int, str]) -> None:
    for update in record.deliveries:
        attestation = attestations.read_attestation(update)
        previous = update.number - 1
        if attestation and attestation.previous not in ("", hashes.get(previous)):
            raise Refused(
                f"{run / SIGNED_ROUNDS / str(previous)} is not the record that site {update.site} has seen, "
                "so the history was rewritten, or that site has signed a false hash: verify the workdirs of "
                "the other sites"
            )
