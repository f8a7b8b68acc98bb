"""Reads the record in a run's folder, and rejects what is plainly another experiment, before any tracing."""

from pathlib import Path
from typing import Any

from jaxdist.checkpoint import step_folders
from jaxdist.errors import Refused
from jaxdist.processes import barriers, coordinator
from jaxdist.run.config.config_file import Config
from jaxdist.run.identity import handshake
from jaxdist.run.identity.changed_settings import Change, describe_changes, find_changes
from jaxdist.run.identity.field_classes import LENGTH, RESULT
from jaxdist.run.identity.fingerprint import BATCH_SIZE, count_examples
from jaxdist.run.record import config_diff, provenance, run_folder
from jaxdist.run.record.run_folder import FINGERPRINT, Record
from jaxdist.run.state.saved_state import CHECKPOINTS, MODEL
from jaxdist.storage import paths
from jaxdist.storage.metric_records import stream_metrics
from jaxdist.type_aliases import Log
from jaxdist.utils import package_versions


def read_matching_record(
    config: Config, folder: Path, log: Log = lambda line: None
) -> dict[str, Any]:
    """Rejects a folder whose run has other settings, and logs changes of code and versions.

    Returns:
      The record of the run. It is empty if the folder has no run that is worth keeping, and in all processes
      but the first.
    """
    with barriers.refusing_together("check"):
        if not coordinator.is_first():  # It could see files that the first has written since.
            return {}
        record = run_folder.existing_record(folder, near=[config.path, config.keywords])
        if not record or record.get(run_folder.OVERWRITTEN):
            return {}
        is_same_source = config_diff.same_source(record["source"], config.source)
        _check_source(config, folder, record, is_same_source)
        changes = find_changes(config, folder, record)
        if (changes or not is_same_source) and _has_failed_at_once(config, folder, record):
            log(f"the earlier start in {folder} has saved nothing, so this one takes its place")
            return {}
        _check_changes(config, folder, record, changes)

        now = {
            # An edited config is compared by its fingerprint instead.
            "source": config.source if is_same_source else record["source"],
            "modules": config.modules,
            "versions": package_versions.environment_versions(),
            "processes": coordinator.rank_and_size()[1],
        }
        lines = provenance.changed(record, now)
        if lines:
            log(f"changed since {folder} was created: {'; '.join(lines)}")
        return record


def suggest_fixes(config: Config, folder: Path) -> str:
    """The ways to train an experiment that the run in a folder cannot become."""
    experiment = config.experiment
    overwrite = "--resume overwrite" if config.source else 'resume="overwrite"'
    if experiment.joint is not None:
        fixes = f"start over with a new shared folder and {overwrite}, or choose two new folders"
    else:
        fixes = f"choose another folder, or replace that run with {overwrite}"

    if experiment.privacy is not None and experiment.privacy.ledger:
        fixes += "; the ledger counts both trainings, so total_epsilon has to cover both"
    if config.source and experiment.privacy is None and experiment.joint is None:
        fixes += f"; --workdir NEW --init-from {folder} starts a new run from its model"
    return fixes


def _has_failed_at_once(config: Config, folder: Path, record: Record) -> bool:
    """Whether a run has never saved, and has either diverged or recorded no step."""
    if config.experiment.joint is not None or FINGERPRINT not in record or record.get("init_from"):
        return False
    if step_folders.steps(folder / CHECKPOINTS) or paths.exists(folder / MODEL):
        return False
    return run_folder.DIVERGED in record or not any(stream_metrics(folder))


def _check_source(config: Config, folder: Path, record: Record, is_same_source: bool) -> None:
    if bool(record["source"]) != bool(config.source):
        raise Refused(
            f"{folder} holds a run of {record['config'] or 'jd.train'}: resume that run, "
            f"{suggest_fixes(config, folder)}"
        )
    if not is_same_source and not isinstance(record.get(FINGERPRINT), dict):
        raise Refused(
            f"--workdir {folder} holds a run of {record['config']}, which has changed since then "
            f"({config_diff.difference(record['source'], config.source)}): restore the config from "
            f"{run_folder.SOURCE} in that folder, {suggest_fixes(config, folder)}. After one start with the "
            "restored config, edits that do not affect this run are accepted"
        )


def _check_changes(config: Config, folder: Path, record: Record, changes: list[Change]) -> None:
    rejected = []
    # A field that changes while all options stay, as by an environment variable, is left to the fingerprint.
    if any(change.option for change in changes) or not config.source:
        rejected = [change for change in changes if change.field_class is RESULT]
    # Only a fingerprint can show that an option of a config is harmless.
    if rejected or not config.source or FINGERPRINT not in record:
        rejected = [change for change in changes if not change.field] + rejected
    if rejected:
        reasons = [_describe_change(change, config, record) for change in rejected]
        raise Refused(
            f"{folder} holds another experiment ({', '.join(reasons)}): "
            f"{suggest_fixes(config, folder)}"
        )

    if any(change.field_class is LENGTH and change.new < change.old for change in changes):
        saved_step = max(step_folders.steps(folder / CHECKPOINTS), default=0)
        steps = config.experiment.steps
        # An extension that has saved nothing can be taken back.
        is_past_end = saved_step > steps or (
            saved_step == steps and steps not in record.get(run_folder.EXTENDED, ())
        )
        if is_past_end or config.experiment.joint is not None:
            raise Refused(
                f"{folder} holds a longer run ({describe_changes(changes)}), which is at step {saved_step}: "
                f"keep its length, {suggest_fixes(config, folder)}"
            )


def _describe_change(change: Change, config: Config, record: Record) -> str:
    """Describes a change. The data and the parameters of a script are digests, which need an explanation."""
    if not config.source and change.option == "data":
        return _describe_other_batch(config, record)
    if not config.source and change.option == "parameters":
        old_size, new_size = (str(x).rpartition(",")[0] for x in (change.old, change.new))
        if old_size != new_size:
            return f"the parameters were {old_size} arrays and are {new_size}"
        return (
            "the parameters have other shapes, dtypes or names; nn.remat renames a module unless it has a "
            "name="
        )
    return describe_changes([change])


def _describe_other_batch(config: Config, record: Record) -> str:
    old_size = record.get(FINGERPRINT, {}).get(BATCH_SIZE)
    new_size = count_examples(handshake.read_first_batch(config.experiment.task.stream))
    if old_size is None:
        return "the data differ: the first batch has another size, or other examples"
    if old_size != new_size:
        return f"the data differ: the batch size of a worker was {old_size} and is {new_size}"
    cause = getattr(config.experiment.task.stream, "why_batches_may_differ", "")
    return "the data differ: the first batch has other values; " + (
        cause
        or "the rows, their preprocessing, the split or the seed have changed, or there is no seed"
    )
