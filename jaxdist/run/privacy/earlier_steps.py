"""Finds the ledger of a run, and checks it against the run's checkpoint and the shared folder."""

import hashlib
import os
import secrets
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jaxdist.dp_sgd.budget import Budget
from jaxdist.dp_sgd.ledger import Entries, Entry, Ledger, count_ledger_steps, merge_entries, read
from jaxdist.dp_sgd.settings import DPSGD, NO_LEDGER
from jaxdist.errors import Refused
from jaxdist.run.config.config_file import Config
from jaxdist.run.loop.preparing import PreparedRun
from jaxdist.run.privacy import own_limits
from jaxdist.run.sites import protocol_setup
from jaxdist.sites.folder import agreement, transport
from jaxdist.sites.protocol import retirement
from jaxdist.sites.settings import Joint, read_keys
from jaxdist.storage import home, paths
from jaxdist.storage.privacy_status import PRIVACY


def find_ledger_path(settings: DPSGD, joint: Joint | None, folder: Path | None) -> Path | None:
    """The file of the ledger; None for a run that counts only in its checkpoints."""
    if settings.ledger is None or settings.ledger == NO_LEDGER:
        _check_without_ledger(settings, joint)
        return None

    path = home.expand_home(os.fspath(settings.ledger)).resolve()
    shared_folder = None if joint is None else joint.root
    for other in filter(None, [folder, shared_folder]):
        if not paths.is_remote(other) and path.is_relative_to(other.resolve()):
            raise Refused(
                f"the ledger {path} is inside {other}, and would be removed with it; keep it beside the data"
            )
    return path


def _check_without_ledger(settings: DPSGD, joint: Joint | None) -> None:
    """A site counts before each message, and a total concerns several runs, so both need a file."""
    fix = 'write ledger="patients.ledger", and the same file in every training on these data'
    if joint is None and settings.total_epsilon is None:
        if settings.ledger == NO_LEDGER:
            return
        fix += f'; if this is their only training, write ledger="{NO_LEDGER}"'
    raise Refused(
        f"every training on the same data adds to their epsilon, which only a ledger can count; {fix}"
    )


def _add_unnamed_ledgers(
    stored: Ledger | None, joint: Joint | None, checkpoint_extra: Mapping[str, Any]
) -> Ledger | None:
    """Adds what a site has spent up to release 0.8.0, which counted in the user's state folder."""
    state = home.state_folder()
    if joint is None or not state:
        return stored
    root = joint.root if paths.is_remote(joint.root) else joint.root.resolve()
    digest = hashlib.sha256(os.fsencode(str(root))).hexdigest()[:16]
    inherited_name = (checkpoint_extra.get(PRIVACY) or {}).get("file")
    for name in filter(None, [f"{digest}-site-{joint.site}.json", inherited_name]):
        unnamed = read(state / "ledgers" / name)
        if unnamed and stored and stored.entries:
            stored = stored._replace(entries=merge_entries(stored.entries, unnamed.entries))
        elif unnamed:
            stored = unnamed
    return stored


def as_extra(budget: Budget, path: Path | None) -> dict[str, Any]:
    """What a checkpoint stores of a budget."""
    return {
        "training": budget.seen[budget.start].training,
        "seen": {name: x._asdict() for name, x in budget.seen.items()},
        "ledger": budget.ledger.to_json(),
        "file": None if path is None else path.name,
    }


def merge_checkpoint(
    config: Config, checkpoint_extra: Mapping[str, Any], path: Path | None, stored: Ledger | None
) -> tuple[str, Ledger, Entries]:
    """The name of the training, its ledger, and the steps that the state of a checkpoint has seen.

    Raises:
      Refused: the ledger has another delta, or lacks steps that are known to have been released, or the
        training would exceed a limit that the site has chosen.
    """
    settings = config.experiment.privacy
    assert settings is not None
    stored = _add_unnamed_ledgers(stored, config.experiment.joint, checkpoint_extra)
    ledger = stored if stored and stored.entries else Ledger(settings.epsilon, settings.delta, {})
    ledger = ledger._replace(total_epsilon=settings.total_epsilon or ledger.total_epsilon)

    training = secrets.token_hex(8)
    seen = {}
    deltas = {ledger.delta}
    extra = checkpoint_extra.get(PRIVACY)
    if extra:
        training = extra["training"]
        saved_ledger = Ledger.from_json(extra["ledger"])
        deltas.add(saved_ledger.delta)
        seen = {name: Entry(**x) for name, x in extra["seen"].items()}
        all_entries = merge_entries(ledger.entries, saved_ledger.entries)
        if extra["file"] and count_ledger_steps(all_entries) != count_ledger_steps(ledger.entries):
            raise Refused(
                f"the checkpoint has steps that were counted in the ledger {extra['file']}, and "
                f"{path or 'this run'} lacks them: name that ledger, or put its newest version back"
            )
        ledger = ledger._replace(entries=all_entries)

    other_delta = min(deltas - {settings.delta}, default=None)
    if other_delta is not None:
        raise Refused(
            f"delta={settings.delta:g}, but the earlier steps were counted for {other_delta:g}; write "
            f"delta={other_delta:g}"
        )
    return training, own_limits.choose_limits(config, ledger, stored), seen


def merge_run(
    run: PreparedRun, path: Path | None, stored: Ledger | None
) -> tuple[str, Ledger, Entries]:
    """`merge_checkpoint` for a run, whose ledger must also count all that its site has sent."""
    training, ledger, seen = merge_checkpoint(run.config, run.extra, path, stored)
    joint = run.experiment.joint
    if joint is not None:
        shared = agreement.open_folder(joint.root, read_keys(joint))
        if PRIVACY not in run.extra:
            training = shared.training
        protocol = protocol_setup.make_protocol_config(run.experiment, joint)
        sent = transport.Transport(shared, joint.site).run(retirement.count_sent_steps(protocol))
        counted = count_ledger_steps(ledger.entries, training).total()
        if sent > counted:
            raise Refused(
                f"site {joint.site} has sent {sent:,} steps to {joint.root}, and the ledger {path} counts "
                f"{counted:,}: name the ledger that it had then, or put its newest version back"
            )
    return training, ledger, seen
