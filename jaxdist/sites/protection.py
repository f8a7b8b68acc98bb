"""Rejects a site whose updates would be less protected than its user can expect."""

from pathlib import Path

from jaxdist.errors import Refused
from jaxdist.sites import consortium, sealing
from jaxdist.sites.folder import declarations
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.sites.settings import Joint
from jaxdist.type_aliases import Log
from jaxdist.utils.policies import PRIVACY, Identity

MIXED_PRIVACY = "if that is intended, write mixed_privacy=True at all sites"


def check_key(joint: Joint) -> None:
    """Rejects a bucket in which whoever has access could read the updates."""
    is_bucket = getattr(joint.root, "protocol", "") not in ("", "file", "local", "memory")
    is_permitted = joint.unencrypted or consortium.permits_no_key(joint)
    if is_bucket and joint.key is None and not is_permitted:
        raise Refused(
            f"without a key, whoever has access to {joint.root} could read the updates: run jaxdist key "
            'sites.key, and at all sites write key_file="sites.key", or set '
            f"{sealing.VARIABLE}; to do without, as a training that began without a key must, write "
            "unencrypted=True"
        )


def describe_privacy(joint: Joint, *, is_private: bool) -> dict[str, bool]:
    """The fact by which the sites make sure that all have differential privacy, or none."""
    return {} if joint.mixed_privacy else {PRIVACY: is_private}


def compare_privacy(root: Path, recorded: Identity, facts: Identity) -> None:
    """Rejects a site with differential privacy if the first one has none, and the other way round."""
    if PRIVACY not in facts or recorded.get(PRIVACY, facts[PRIVACY]) == facts[PRIVACY]:
        return
    if facts[PRIVACY]:
        raise Refused(
            f"the first site in {root} sends its updates without differential privacy, unlike this one: give "
            f"all sites --epsilon or jd.DPSGD, a new shared folder and new workdirs; {MIXED_PRIVACY}"
        )
    raise Refused(
        f"this site would send its updates without differential privacy, unlike another site in {root}: "
        f"give it --epsilon or jd.DPSGD; {MIXED_PRIVACY}"
    )


def check_privacy(joint: Joint, shared: Shared, recorded: Identity, *, is_private: bool) -> None:
    """Like `compare_privacy`, but also for a private site that was not the first."""
    facts = describe_privacy(joint, is_private=is_private)
    compare_privacy(joint.root, recorded, facts)
    if facts and not is_private and declarations.read_guarantees(shared).keys() - {joint.site}:
        compare_privacy(joint.root, {PRIVACY: True}, facts)


def report_keys(shared: Shared, log: Log) -> None:
    """Says what protects the messages."""
    if shared.signer is not None:
        log(f"the messages in {shared.root} are signed by each site")
    if shared.key is not None:
        log(f"the messages in {shared.root} are sealed with the key of the sites")
