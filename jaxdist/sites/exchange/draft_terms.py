"""Lets the first site of a training correct its consortium file, as long as no other site has come."""

import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from jaxdist.errors import Refused
from jaxdist.processes.context import RunContext
from jaxdist.processes.first_process import on_first_process
from jaxdist.sites import consortium
from jaxdist.sites.exchange.site_exchange import lock_site
from jaxdist.sites.folder import agreement, presence, rounds
from jaxdist.sites.folder.agreement import EARLY_RECORD, LATE_RECORD, MEMBERS
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.sites.folder.summaries import INPUTS
from jaxdist.sites.protocol import requests
from jaxdist.sites.protocol.config import ProtocolConfig
from jaxdist.sites.settings import Joint, read_keys
from jaxdist.storage import lease, paths
from jaxdist.storage.run_files import JOINT_RECORD, SIGNED_ROUNDS
from jaxdist.type_aliases import Log
from jaxdist.utils.policies import TERMS

# These have a file or a folder for each site that has written any.
SITE_FOLDERS = (
    requests.MESSAGES,
    requests.SNAPSHOTS,
    requests.REPORTS,
    requests.DECLARATIONS,
    requests.JOINED,
    INPUTS,
    "initial",
)
# Sites that restart together with a corrected file give the first one so long to come back.
RESTART_SECONDS = 30.0
REPLACE_SECONDS = 3.0
POLL_SECONDS = 0.5


def replace_draft(
    joint: Joint,
    config: ProtocolConfig,
    context: RunContext,
    workdir: Path | None,
    remove_run: Callable[[], None],
) -> None:
    """Discards a training with other terms if it has only this site and no round. All processes call this.

    If another site is the only one, this waits a moment for it to do so.

    Args:
      workdir: the private folder of the site.
      remove_run: removes from that folder what belongs to the discarded training.
    """
    heartbeats = [context.heartbeat]

    def decide() -> bool:
        if _may_replace(joint, workdir, context.log):
            return True
        _await_founder(joint, context, heartbeats[0])
        return False

    if not on_first_process(context.heartbeat, decide, heartbeats):
        return
    with lock_site(joint, config, context):
        discard = partial(_discard_training, joint, context, workdir, remove_run)
        on_first_process(context.heartbeat, discard)


def _is_draft(joint: Joint) -> bool:
    """Whether the shared folder has a training without rounds whose terms are not those of this site."""
    keys = read_keys(joint)
    terms = consortium.describe_terms(joint)
    is_continued = joint.continue_from is not None or joint.continue_at is not None
    if keys.signer is None or not terms or is_continued:
        return False

    if MEMBERS not in _read_record(joint.root) or rounds.list_decided(Shared(joint.root)):
        return False
    if _has_other_members(joint):
        return True
    try:
        return agreement.read_facts(joint.root, keys).get(TERMS, terms[TERMS]) != terms[TERMS]
    except Refused:  # A wrong key is reported later.
        return False


def _read_record(root: Path) -> dict[str, Any]:
    return agreement.read(root) or agreement.read(root, EARLY_RECORD)


def _has_other_members(joint: Joint) -> bool:
    """Whether the training has other members than this site's file, so that their numbers may differ."""
    signer = read_keys(joint).signer
    return signer is not None and _read_record(joint.root).get(MEMBERS) != signer.fingerprints


def _list_sites(root: Path) -> set[int]:
    """The sites that have left a file in a shared folder."""
    shared = Shared(root)
    return {site for name in (*SITE_FOLDERS, requests.LOCKS) for site in shared.list_numbers(name)}


def _may_replace(joint: Joint, workdir: Path | None, log: Log) -> bool:
    if not _is_draft(joint) or (workdir and paths.children(workdir / SIGNED_ROUNDS)):
        return False
    sites = _list_sites(joint.root)
    if len(sites) > 1:
        return False

    # What a private site has sent is spent, and only that training can use it.
    shared = Shared(joint.root)
    if shared.list_numbers(requests.DECLARATIONS) and shared.list_numbers(requests.MESSAGES):
        return False

    has_joined = workdir is not None and agreement.has_joined(joint.root, workdir)
    has_only_terms = not agreement.read(joint.root)
    if _has_other_members(joint):
        old_numbers = sites - {joint.site}
        return (has_joined or has_only_terms) and all(
            _has_ended(joint, x, log) for x in old_numbers
        )
    return sites == {joint.site} or (not sites and (has_joined or has_only_terms))


def _has_ended(joint: Joint, site: int, log: Log) -> bool:
    """In object storage, a site that was killed has left its lock."""
    if paths.is_remote(joint.root):
        return not lease.has_live_owner(presence.lock_folder(joint.root, site), log)
    return not _is_running(joint, site)


def _is_running(joint: Joint, site: int) -> bool:
    return presence.Presence(joint.root).is_running(site, time.monotonic())


def _await_founder(joint: Joint, context: RunContext, heartbeat: Callable[[], None]) -> None:
    if not _is_draft(joint):
        return
    sites = _list_sites(joint.root)
    if _has_other_members(joint):
        # While it replaces the draft, the first site has its old and its new number.
        is_alone = len(sites) <= 2
    else:
        is_alone = len(sites) == 1 and joint.site not in sites
    if not sites or not is_alone:
        return

    def is_founder_running() -> bool:
        return any(_is_running(joint, site) for site in sites)

    seconds = min(RESTART_SECONDS, joint.deadline_seconds)
    if not is_founder_running():
        context.log(
            "the first site has begun with another consortium file, and has stopped: waiting up to "
            f"{seconds:g} s for it to start again with this one"
        )
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline and _is_draft(joint):
        if is_founder_running():
            deadline = min(deadline, time.monotonic() + REPLACE_SECONDS)
        heartbeat()
        time.sleep(POLL_SECONDS)


def _discard_training(
    joint: Joint, context: RunContext, workdir: Path | None, remove_run: Callable[[], None]
) -> None:
    """The record goes last, so that the next start finishes this after a kill."""
    other_sites = _list_sites(joint.root) - {joint.site}
    if len(other_sites) > int(_has_other_members(joint)):  # One has come since the decision.
        return

    context.log(
        f"the training in {joint.root} has another consortium file, but neither a round nor another site: "
        "it begins again with this file"
    )
    if workdir is not None and agreement.has_joined(joint.root, workdir):
        remove_run()

    folders = [*SITE_FOLDERS, requests.SLICES, "returning"]
    folders += [f"{requests.LOCKS}/{site}" for site in other_sites]  # This site had another number.
    shared = Shared(joint.root)
    for folder in filter(paths.exists, map(shared.path, folders)):
        paths.remove(folder)
    for name in (LATE_RECORD, EARLY_RECORD, JOINT_RECORD):
        paths.unlink(joint.root / name, missing_ok=True)
