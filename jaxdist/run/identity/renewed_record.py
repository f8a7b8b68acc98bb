"""Says which fields of a run's record change when the run continues."""

from typing import Any

from jaxdist.run.config import config_file
from jaxdist.run.evaluation.metric_checks import directions
from jaxdist.run.identity import messages
from jaxdist.run.identity.comparison import Comparison, Start
from jaxdist.run.identity.decision import Situation
from jaxdist.run.identity.difference import Kind
from jaxdist.run.identity.field_classes import describe_fields
from jaxdist.run.identity.fingerprint import HYPERPARAMETERS
from jaxdist.run.state.best_checkpoint import LATE_EVALUATION
from jaxdist.storage import run_files
from jaxdist.storage.stored_run import list_entries
from jaxdist.tasks.stored_runs import get_choices


def renew_fields(
    start: Start, comparison: Comparison, *, step: int, is_complete: bool
) -> dict[str, Any]:
    """The fields to replace when a run resumes from a step."""
    fields: dict[str, Any] = {}
    if not is_complete or _describes_training(start, comparison):
        fields |= _describe_experiment(start, comparison)
        fields |= _record_differences(start, comparison, step)

    stored = start.stored
    _, had_ended = stored.record.get(run_files.END, (0, False))
    if is_complete and step and not stored.ends_at(step):
        if not stored.read_extra(step).get(run_files.INTERRUPTED_EVALUATION):
            fields[run_files.END] = [step, True]
    elif not is_complete and (had_ended or not stored.record or stored.ends_at(step)):
        fields[run_files.END] = [step, False]
    return {name: value for name, value in fields.items() if stored.record.get(name) != value}


def _describes_training(start: Start, comparison: Comparison) -> bool:
    """Whether a complete run takes the present description. Otherwise it keeps that of its training."""
    differences = [x for x in comparison.differences if x.kind is not Kind.UNCOMPARED]
    is_taken_back = any(x.kind is Kind.LENGTH and x.new < x.old for x in differences)
    if start.settings.edits or is_taken_back:
        return True
    return not differences or any(x.changes_result for x in differences)


def _describe_experiment(start: Start, comparison: Comparison) -> dict[str, Any]:
    config = start.config
    fields: dict[str, Any] = {run_files.FIELDS: describe_fields(config.experiment)}
    # A run that is older than fingerprints gets none from other code than its own.
    is_unverified = bool(start.settings.edits) and not start.stored.fingerprint
    if comparison.situation is Situation.FORCED:
        is_unverified = False
    if comparison.fingerprint and not is_unverified:
        fields[run_files.FINGERPRINT] = comparison.fingerprint
    # A choice that is stratified by class would say something about private labels.
    choices = get_choices(config.experiment.task)
    if (choices or start.stored.data_choices) and config.experiment.privacy is None:
        fields[run_files.DATA_CHOICES] = dict(choices)

    if any(start.settings) or any(x.changes_result for x in comparison.differences):
        fields |= config_file.record_fields(config)
        fields["better"] = directions(config.experiment.task.evaluations)
        if is_unverified or not start.settings.edits:
            del fields["modules"]
    return fields


def _record_differences(start: Start, comparison: Comparison, step: int) -> dict[str, Any]:
    differences = comparison.differences
    harmless = [x for x in differences if x.is_harmless]
    entries: dict[str, dict[str, Any]] = {
        run_files.CHANGES: {
            "changed": messages.describe_result(differences),
            "of_evaluations": any(x.changes_result and x.is_of_evaluations for x in differences),
        },
        run_files.DOUBTS: {
            "changed": messages.describe(x for x in differences if not x.is_certain)
        },
        run_files.ADJUSTMENTS: {
            "changed": messages.describe(harmless),
            "options": [x.option for x in harmless if x.option and x.kind is not Kind.LENGTH],
        },
    }
    if comparison.hyperparameters:
        entries[run_files.CHANGES][HYPERPARAMETERS] = comparison.hyperparameters

    fields: dict[str, Any] = {}
    for name, entry in entries.items():
        if step and entry["changed"]:
            fields[name] = [*list_entries(start.stored.record, name), {"step": step, **entry}]
    if entries[run_files.CHANGES]["of_evaluations"]:
        fields[LATE_EVALUATION] = {}
    for difference in harmless:
        if difference.kind is Kind.LENGTH and difference.old < difference.new:
            fields[run_files.EXTENDED] = [*start.stored.earlier_lengths, difference.old]
    return fields
