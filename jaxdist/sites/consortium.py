"""Holds a site to the consortium file: the TOML file with the members and the options on which they agree.

The shared folder gets only a digest of each entry, which is called a term.
"""

import hashlib
import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jaxdist.dp_sgd.settings import DPSGD
from jaxdist.errors import Refused
from jaxdist.sites import key_files, sealing
from jaxdist.sites.settings import Joint
from jaxdist.utils.policies import TERMS, Identity

ENCRYPTED = "encrypted"  # With `encrypted = false`, the sites need no shared key.
# These are upper limits, and cannot change within a training.
PRIVACY_LIMITS = "epsilon", "delta", "total_epsilon"
DEFAULT_DELTA = 1e-5
# These paths may differ between the sites.
LOCAL_OPTIONS = (
    *("file", "test", "held_out", "folder", "shared_folder"),
    *("key_file", "signing_key_file", "ledger", "continue_from"),
)


def check_protection(joint: Joint, privacy: DPSGD | None) -> None:
    """Rejects a site that protects less than its consortium file demands, if it has one."""
    file, entries = _read_file(joint)
    if not entries:
        return
    if entries.get(ENCRYPTED) is not False and joint.key is None:
        raise Refused(
            f"the sites of {file} encrypt their messages, and this one has no key: write "
            f'key_file="sites.key", or set {sealing.VARIABLE}; to do without, add {ENCRYPTED} = false to the '
            "file at all sites"
        )
    if "epsilon" not in entries:
        return
    if privacy is None:
        raise Refused(
            f"{file} demands differential privacy with an epsilon of at most {entries['epsilon']}, and this "
            f"site has none: write --options {file}, with a config that passes epsilon to jd.DPSGD"
        )

    limits = {"delta": DEFAULT_DELTA, **entries}
    for name in filter(limits.__contains__, PRIVACY_LIMITS):
        limit = limits[name]
        if type(limit) not in (int, float):
            raise Refused(f"{file} has {name} = {limit!r}: expected a number, without quotes")
        value = getattr(privacy, name)
        if value is None or not value <= limit:
            raise Refused(
                f"{name}={value}, and {file} allows at most {limit:g}: a site may be stricter than the file, "
                f"but not looser; write {name}={limit:g}"
            )


def permits_no_key(joint: Joint) -> bool:
    """Whether the consortium file of a site lets it do without the shared key."""
    _, entries = _read_file(joint)
    return entries.get(ENCRYPTED) is False


def describe_terms(joint: Joint) -> dict[str, Any]:
    """The fact by which the sites compare their consortium files; empty for a site without one."""
    _, entries = _read_file(joint)
    terms = {}
    for name, value in entries.items():
        if name == key_files.MEMBERS:
            terms[name] = _digest(list(value))  # Every signature covers their keys.
        elif isinstance(value, Mapping):
            terms |= {f"{name}.{field}": _digest(entry) for field, entry in value.items()}
        elif name not in LOCAL_OPTIONS:
            terms[name] = _digest(value)
    return {TERMS: terms} if terms else {}


def compare_terms(root: Path, recorded: Identity, facts: Identity, *, is_member: bool) -> str:
    """Describes the first difference between the consortium files of a training and a site; empty if none.

    Raises:
      Refused: they differ, and the site is new, or the difference concerns privacy. The other facts decide
        what else a member may change, such as the steps.
    """
    if TERMS not in recorded:
        return ""
    if TERMS not in facts:
        raise Refused(
            f"the sites in {root} have agreed on a consortium file: write --options FILE, or in Python name "
            "it as members_file"
        )

    theirs = recorded[TERMS]
    ours = facts[TERMS]
    names = [name for name in ours | theirs if ours.get(name) != theirs.get(name)]
    if not names:
        return ""
    fixed = [name for name in names if name in PRIVACY_LIMITS or not is_member]
    name = (fixed or names)[0]
    if name not in ours:
        difference = f"it lacks {name}"
    elif name not in theirs:
        difference = f"it adds {name}"
    else:
        difference = f"it has another value for {name}"

    message = f"this site's consortium file is not that of the training in {root} ({difference})"
    if fixed:
        raise Refused(
            f"{message}: get the file of the other sites; if all agree on the change, start the first site "
            "again with it while that is alone, or else choose a new shared folder and new workdirs, and "
            "add continue_from= only if this training has finished a round"
        )
    return (
        f"the consortium file has changed since the training in {root} began ({difference}), which is "
        "fine if all sites have this change"
    )


def _read_file(joint: Joint) -> tuple[key_files.File | None, dict[str, Any]]:
    file = joint.members_file or os.environ.get(key_files.MEMBERS_VARIABLE)
    if not file:
        return None, {}
    key_files.check_path(key_files.MEMBERS_VARIABLE, file)
    return file, key_files.read_consortium(file)


def _digest(value: Any) -> str:
    """Neither the order of fields nor the spelling of a number counts.

    >>> _digest({"min": 0, "max": 100}) == _digest({"max": 1e2, "min": 0.0})
    True
    """
    with_floats = json.loads(json.dumps(value, default=str), parse_int=float)
    return hashlib.sha256(json.dumps(with_floats, sort_keys=True).encode()).hexdigest()[:16]
