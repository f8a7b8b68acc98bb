"""The privacy statement with which a config would end. Nothing is written, and no site is contacted."""

from pathlib import Path
from typing import Any

from jaxdist.dp_sgd import ledger
from jaxdist.dp_sgd.libraries import jax_privacy
from jaxdist.errors import Refused
from jaxdist.run.config.config_file import Config
from jaxdist.run.config.flag_names import as_flags
from jaxdist.run.privacy import earlier_steps, planning
from jaxdist.run.state.saved_state import CHECKPOINTS
from jaxdist.sites.settings import Joint, find_earlier_folder
from jaxdist.storage import manifest
from jaxdist.storage.privacy_statement import format_statement
from jaxdist.utils.result_warnings import warn


def preview_statement(config: Config, folder: Path | None) -> str:
    """The statement after the last step of the run in a folder, or of a new one; empty without privacy.

    Raises:
      Refused: the ledger is spent or damaged, or does not fit the run.
    """
    experiment = config.experiment
    if experiment.privacy is None:
        return ""

    jax_privacy()
    joint = experiment.joint
    step, extra = _read_start(folder, joint)
    terms = planning.inherit_terms(config, extra)

    path = earlier_steps.find_ledger_path(experiment.privacy, joint, folder)
    stored = ledger.read(path) if path else None
    training, spent, seen = earlier_steps.merge_checkpoint(config, extra, path, stored)
    # A site does not repeat the steps that it has sent, unless a continuation has undone them.
    if joint is not None and joint.continue_at is None:
        step = max(step, ledger.count_ledger_steps(spent.entries, training).total())

    if step < experiment.steps:
        start = planning.Start(training, spent, seen, step, path)
        entry, covered = planning.plan_start(config, start)
        if covered <= 0:
            raise Refused(planning.describe_shortfall(start, entry, covered))
        if step + covered < experiment.steps:
            warn(as_flags(planning.describe_shortfall(start, entry, covered), config.keywords))
        planned = {**seen, "": entry._replace(steps=covered)}
        spent = spent._replace(entries=ledger.merge_entries(spent.entries, planned))
    return format_statement(planning.compute_status(config, spent, training) | terms)


def list_remarks(config: Config, folder: Path | None) -> list[str]:
    """What a user should know before any budget is spent."""
    experiment = config.experiment
    if experiment.privacy is None:
        return []
    remarks = list(planning.describe_repeated_noise(experiment))
    path = earlier_steps.find_ledger_path(experiment.privacy, experiment.joint, folder)
    if path is None:
        remarks.append(
            "there is no ledger, and none can be added afterwards; name one if these data may be used again"
        )
    elif not path.exists():
        remarks.append(f"the ledger {path} is new, so it counts no earlier training")
    return remarks


def _read_start(folder: Path | None, joint: Joint | None) -> tuple[int, dict[str, Any]]:
    """The step at which a run would start, and the newest checkpoint's extra of it or its earlier run."""
    step, extra = _read_newest(folder)
    if not step and joint is not None and joint.continue_at is not None:
        _, extra = _read_newest(find_earlier_folder(joint))
        step = joint.continue_at
    return step, extra


def _read_newest(folder: Path | None) -> tuple[int, dict[str, Any]]:
    steps = manifest.list_saved_steps(folder / CHECKPOINTS) if folder else []
    if folder is None or not steps:
        return 0, {}
    return max(steps), manifest.read_extra(folder / CHECKPOINTS / str(max(steps)))
