"""Stores the record of a cross-site training, and remembers which runs belong to it.

The record holds the facts of the training, which are the settings on which all sites must agree.
"""

import base64
import contextlib
import dataclasses
import itertools
import json
import secrets
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jaxdist import limits
from jaxdist.errors import Refused
from jaxdist.sites import sealing
from jaxdist.sites.folder import message_headers, rounds
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.sites.key_files import KEY_VARIABLE, MEMBERS_VARIABLE, NO_KEYS, Keys
from jaxdist.sites.protocol.round_logger import format_sites
from jaxdist.sites.signing import Signer
from jaxdist.storage import paths
from jaxdist.storage.run_files import FACTS, JOINT_PLACE, JOINT_RECORD, KEY_PLACE

# This file names a training whose sites exchange summaries before they know their model, and so have no facts
# to record yet but the terms of their consortium file.
EARLY_RECORD = "training.json"
# A `jd.Site` knows no workers and no local optimizer. If it has written the record, the first site that has
# an experiment adds these facts in another file, so that later ones are compared with it.
LATE_RECORD = "experiment.json"
WORKERS = "workers"
# Keys of the record. `TRAINING` is a random name of the training, which the first releases did not write.
# `FORMAT` is the format of its messages; without it, messages may be checkpoints. With a key, `SEALED` holds
# all other fields, encrypted.
TRAINING = "training"
FORMAT = "format"
SEALED = "sealed"
# With signatures, `MEMBERS` has a hash of each public key. Without a shared key, `SIGNED` replaces `SEALED`.
MEMBERS = "members"
SIGNED = "signed"


def read(folder: Path, name: str = JOINT_RECORD) -> dict[str, Any]:
    """Reads the stored record of a training from the shared folder or a run's folder; empty if none."""
    try:
        text = paths.read(folder / name)
    except FileNotFoundError:
        return {}
    try:
        record = limits.parsed_json(text, folder / name)
    except ValueError:
        record = None
    if not isinstance(record, dict):
        raise Refused(f"{folder / name} was not written by jaxdist: choose another folder")
    return record


def read_own_facts(run: Path) -> dict[str, Any]:
    """The facts of the training of a site, without its keys; empty if an earlier release has sealed them."""
    return read(run, FACTS) or read(run)


def load_training(root: Path, keys: Keys) -> tuple[Shared, dict[str, Any]]:
    """The shared folder and the facts of its training, which are empty if it has none yet.

    Raises:
      Refused: the key or the members are wrong, or only one of this site and the training has them.
    """
    name = JOINT_RECORD
    stored = read(root, name)
    if not stored:
        name = EARLY_RECORD
        stored = read(root, name)

    key = keys.shared_key
    is_old = bool(stored) and key is None and keys.signer is None and FORMAT not in stored
    shared = Shared(
        root,
        key,
        str(stored.get(TRAINING, "")),
        has_checkpoints=is_old,
        signer=keys.signer,
        is_unverified=keys.is_unverified and MEMBERS in stored,
    )
    if not stored:
        return shared, {}

    if not keys.is_unverified:
        check_members(root, stored, keys.signer)
    _check_sealing(root, is_sealed=SEALED in stored, has_key=key is not None)
    return shared, _extract_facts(shared, name, stored)


def open_folder(root: Path, keys: Keys) -> Shared:
    """The folder of `load_training`, without the facts."""
    shared, _ = load_training(root, keys)
    return shared


def read_facts(root: Path, keys: Keys) -> dict[str, Any]:
    """The facts of `load_training`, without the folder."""
    _, facts = load_training(root, keys)
    return facts


def _extract_facts(shared: Shared, name: str, stored: dict[str, Any]) -> dict[str, Any]:
    facts = stored
    if shared.is_authenticated:
        field = SIGNED if shared.key is None else SEALED
        facts = _unseal_facts(shared, name, stored.get(field, ""))

    # A record without facts would turn off the comparison of sites.
    if facts is None or (name == JOINT_RECORD and facts.keys() <= {TRAINING, FORMAT}):
        problem = f"{shared.root / name} was altered"
        if shared.key:
            problem = (
                f"this key is not that of the training in {shared.root}, or its {name} was altered"
            )
        raise Refused(
            f"{problem}: use the key of the other sites, copy {JOINT_RECORD} back from the run of one, or "
            "choose another folder"
        )

    if is_from_site_api(facts):
        late_facts = shared.read_json(LATE_RECORD)
        if isinstance(late_facts, dict):
            return late_facts | facts
    return facts


def check_members(folder: Path, stored: Mapping[str, Any], signer: Signer | None) -> None:
    """Explains why the signatures of a training would not fit the members that a site knows."""
    if signer is None:
        if MEMBERS in stored:
            raise Refused(
                f"the sites of the training in {folder} sign what they write: write signing_key_file= and "
                f"members_file=, or set {KEY_VARIABLE} and {MEMBERS_VARIABLE}"
            )
    elif MEMBERS not in stored:
        raise Refused(
            f"a file of members was given, and the training in {folder} is not signed: start all sites "
            "with their signing keys in a new shared folder and new workdirs"
        )
    elif stored[MEMBERS] != signer.fingerprints:
        pairs = itertools.zip_longest(
            str(stored[MEMBERS]).split(" "), signer.fingerprints.split(" ")
        )
        different = [site for site, (recorded, own) in enumerate(pairs) if recorded != own]
        names = [member.name for member in signer.members[different[0] :]]
        first = f", first for {names[0]}" if names and names[0] else ""
        raise Refused(
            f"the training in {folder} has another key for {format_sites(different)} than this file of "
            f"members{first}: if this file is outdated, use the one that the training began with; to change "
            "the members, start the first site again with this file while it is alone, or else write "
            "continue_from= with a new shared folder and new workdirs"
        )


def is_from_site_api(facts: Mapping[str, Any]) -> bool:
    """Whether these are the facts of a `jd.Site`."""
    return "algorithm" in facts and WORKERS not in facts


def _unseal_facts(shared: Shared, name: str, text: Any) -> dict[str, Any] | None:
    """The facts of a sealed record; None if they are not authentic."""
    for context in (name, JOINT_RECORD):
        with contextlib.suppress(ValueError):
            facts = json.loads(shared.unseal(context, base64.b64decode(str(text))))
            # Release 0.3.0 sealed EARLY_RECORD as JOINT_RECORD. That is accepted only without facts.
            return facts if context == name or not facts else None
    return None


def _check_sealing(root: Path, *, is_sealed: bool, has_key: bool) -> None:
    if is_sealed and not has_key:
        raise Refused(
            f"the training in {root} is sealed, and no key was given: write key_file=FILE with the key of "
            f"the sites, or set the environment variable {sealing.VARIABLE}"
        )
    if has_key and not is_sealed:
        raise Refused(
            f"a key was given, and the training in {root} is not sealed: start all sites with the key in a "
            f"new folder, or leave out key_file and the environment variable {sealing.VARIABLE}"
        )


def begin(root: Path, keys: Keys, early_facts: Mapping[str, Any] | None = None) -> Shared:
    """Opens the shared folder, and gives its training a name and its first facts if it has none."""
    shared = open_folder(root, keys)
    if not shared.training and not shared.has_checkpoints:
        paths.make(root)
        named = dataclasses.replace(shared, training=secrets.token_hex(8))
        paths.create(root / EARLY_RECORD, _serialize_record(named, early_facts or {}, EARLY_RECORD))
    return open_folder(root, keys)  # Another site may have named it first.


def _serialize_record(shared: Shared, facts: Mapping[str, Any], name: str = JOINT_RECORD) -> str:
    """Serializes a record for storage, and signs and encrypts its facts if there are keys."""
    plain: dict[str, Any] = {}
    if shared.training:
        plain[TRAINING] = shared.training
    if not shared.has_checkpoints:
        plain[FORMAT] = 1
    if not shared.is_authenticated:
        return json.dumps({**facts, **plain})

    if shared.signer is not None:
        plain[MEMBERS] = shared.signer.fingerprints
    field = SIGNED if shared.key is None else SEALED
    sealed = shared.seal(name, json.dumps(facts).encode())
    return json.dumps({**plain, field: base64.b64encode(sealed).decode()})


def create(root: Path, keys: Keys, facts: Mapping[str, Any]) -> None:
    """Writes the record, unless another site has done so."""
    if not read(root):
        paths.create(root / JOINT_RECORD, _serialize_record(begin(root, keys), facts))


def replace(root: Path, keys: Keys, facts: Mapping[str, Any]) -> None:
    """Replaces the facts of the record."""
    # On a disk, sites that write at the same time must not share a temporary file.
    draft = root / (
        JOINT_RECORD if paths.is_remote(root) else f"{JOINT_RECORD}.{secrets.token_hex(8)}"
    )
    paths.write(draft, _serialize_record(open_folder(root, keys), facts))
    if draft.name != JOINT_RECORD:
        draft.replace(root / JOINT_RECORD)


def has_joined(root: Path, run: Path) -> bool:
    """Whether a run has joined the training in a folder."""
    own_record = read(run)
    return bool(own_record) and own_record.get(TRAINING) == read(root).get(TRAINING)


def check_training(root: Path, run: Path, site: int, *, is_new: bool, keys: Keys = NO_KEYS) -> None:
    """Rejects a run that does not belong to the training in a folder. Changes nothing.

    A training has one run for each site, whose folder has a copy of the training's record.

    Args:
      root: the folder that the sites share.
      run: the folder of the run.
      site: the number of the site.
      is_new: whether the run has not begun yet.
      keys: the keys of the site.

    Raises:
      Refused: the folder has lost the training of this run, or another run has had this site's number.
    """
    record = read(root)
    own_record = read(run)
    if own_record and not record:
        raise Refused(
            f"{root} does not hold the training of {run}: mount its disk, or bring it back; for a new "
            "training, choose a new workdir too; only to resume the old one in an empty folder, copy "
            f"{run / JOINT_RECORD} to it"
        )
    # The record is read again, because another site may have begun the training meanwhile.
    if not record and rounds.list_decided(Shared(root)) and not read(root):
        raise Refused(
            f"{root} has the rounds of a training, but no {JOINT_RECORD} to compare this site with: copy it "
            "back from the run of another site, or choose another folder"
        )

    protections = own_record.keys() & {SEALED, MEMBERS}
    has_other_name = record.get(TRAINING) != own_record.get(TRAINING)
    if protections and (protections - record.keys() or has_other_name):
        raise Refused(
            f"{root} holds another training than the sealed one of {run}: bring that back, or start this "
            "site with a new --workdir"
        )

    is_other_run = has_other_name if own_record else is_new
    if record and is_other_run and has_sent(open_folder(root, keys), site):
        raise Refused(
            f"site {site} of the training in {root} was another run than {run}: resume that one, or choose "
            f"another folder for a new training; if that run is lost, copy {root / JOINT_RECORD} to {run}"
        )


def has_sent(shared: Shared, site: int) -> bool:
    """Whether a site has a valid message. A forged message must not lock the real site out."""
    folder = message_headers.message_folder(site)
    return any(
        message_headers.read_header(shared, folder, n)
        for n in message_headers.list_rounds(shared, folder)
    )


def join(root: Path, run: Path, *, taken: int, version: str, key_file: Path | None = None) -> None:
    """Records in a run's folder that the run belongs to the training in the shared folder.

    Args:
      root: the folder that the sites share.
      run: the folder of the run.
      taken: the rounds that the run has taken.
      version: the version of its outer parameters; see `protocol.records.Round`.
      key_file: its path is noted, so that `jaxdist status` finds the key.

    Raises:
      Refused: the run comes from another training, as after a disk was missing, and is ahead of this one.
    """
    record = read(root)
    own_record = read(run)
    if own_record and own_record.get(TRAINING) != record.get(TRAINING):
        newest = max(rounds.list_decided(Shared(root)), default=0)
        # Without a version nobody would notice that the run has other outer parameters.
        if taken > newest or (taken and not version):
            raise Refused(
                f"{run} has taken {taken} outer steps in another training than that in {root}, which has "
                f"{newest}: to take over the model there, start this site with a new --workdir; to keep this "
                f"one, empty {root}, copy {run / JOINT_RECORD} to it, and start the others with a new "
                "--workdir"
            )

    if own_record != record:
        paths.write(run / JOINT_RECORD, json.dumps(record))
    paths.write(run / JOINT_PLACE, str(root if paths.is_remote(root) else root.absolute()))
    if key_file is None:
        paths.unlink(run / KEY_PLACE, missing_ok=True)
    else:
        paths.write(run / KEY_PLACE, str(key_file.absolute()))
