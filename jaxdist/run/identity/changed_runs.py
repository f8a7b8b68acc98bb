"""Decides whether the run in a folder may continue with an experiment, or be returned as its result.

`field_classes.py` has the classes of the fields, and `policies.py` those of the parts of a fingerprint. A
finished run and the run of a sweep reject every change of the result. Any other run rejects one that comes
from an option or an edit of its config, and continues with a warning if it comes from a script or from
something that no record holds, such as an environment variable.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from jaxdist.errors import Refused
from jaxdist.processes import barriers, coordinator
from jaxdist.run.checks.task import Checked
from jaxdist.run.config import config_file
from jaxdist.run.config.config_file import Config
from jaxdist.run.evaluation.last_evaluation import lacks_last_evaluation
from jaxdist.run.evaluation.metric_checks import directions
from jaxdist.run.identity import changed_computation, fingerprint
from jaxdist.run.identity.batch_digests import has_unseen_data, replay_batches
from jaxdist.run.identity.changed_computation import Comparison
from jaxdist.run.identity.changed_settings import Change, describe_changes, find_changes
from jaxdist.run.identity.existing_run import suggest_fixes
from jaxdist.run.identity.field_classes import (
    ADJUSTABLE,
    EXECUTION,
    LENGTH,
    MONITORING,
    RESULT,
    describe_fields,
)
from jaxdist.run.identity.fingerprint import (
    ALL_EXAMPLES,
    EVALUATION_ROWS,
    HYPERPARAMETERS,
    SAMPLED_ONLY,
    UNTRACED,
    Fingerprint,
)
from jaxdist.run.record import config_diff, provenance, run_folder
from jaxdist.run.record.run_folder import (
    ADJUSTMENTS,
    CHANGES,
    EXTENDED,
    FIELDS,
    FINGERPRINT,
    Record,
)
from jaxdist.storage import retries
from jaxdist.utils.policies import UNFINISHED, UPGRADED, allows

RESHARDED = "the initial parameters cannot be compared, because they are sharded differently now"


@dataclass
class Differences:
    """How an experiment differs from the run in a folder.

    Attributes:
      fingerprint: the fingerprint of the experiment; None if the record keeps its own.
      harmless: the changed fields and options that leave the result as it is, or only change the length.
      of_result: describes each change of the result.
      of_length: describes what has changed with the number of steps, such as a schedule.
      doubts: warnings of what may have changed.
      caveat: a warning that comes with a finished run, such as that not all of its data were compared.
      is_only_evaluation: whether the evaluations are all that has changed of the result.
      error_unless_same_metrics: the error for a finished run with another batch size in its evaluations,
        unless these still give its last metrics.
      notes: says what cannot be compared.
      has_new_code: whether the config or its modules were edited.
      hyperparameters: the new values of injected hyperparameters, by their paths in the state.
    """

    fingerprint: Fingerprint | None = None
    harmless: list[Change] = field(default_factory=list)
    of_result: list[str] = field(default_factory=list)
    of_length: str = ""
    doubts: list[str] = field(default_factory=list)
    caveat: str = ""
    is_only_evaluation: bool = False
    error_unless_same_metrics: str = ""
    notes: list[str] = field(default_factory=list)
    has_new_code: bool = False
    hyperparameters: dict[str, float] = field(default_factory=dict)

    def describe_result(self) -> str:
        """Why the result is not that of an uninterrupted run of the experiment; empty if it is."""
        return "; ".join(filter(None, [*self.of_result, self.of_length]))


def compare_in_all_processes(
    config: Config,
    folder: Path,
    record: Record,
    checked: Checked,
    *,
    has_begun: bool,
    is_finished: Callable[[], bool],
) -> Differences:
    """Runs `compare_with_record` in process 0, which alone has the record; all processes raise its error."""
    with barriers.refusing_together("fingerprint"):
        if not coordinator.is_first() or is_unchanged_restart(config, folder, record):
            return Differences()
        return compare_with_record(
            config, folder, record, checked, has_begun=has_begun, is_finished=is_finished
        )


def is_unchanged_restart(config: Config, folder: Path, record: Record) -> bool:
    """Whether a launcher has restarted the same command, which the first attempt has already compared."""
    if not (FINGERPRINT in record and config.source and retries.is_restarted()):
        return False
    return not _find_edits(config, record) and not find_changes(config, folder, record)


def compare_with_record(
    config: Config,
    folder: Path,
    record: Record,
    checked: Checked,
    *,
    has_begun: bool,
    is_finished: Callable[[], bool],
    is_swept: bool = False,
) -> Differences:
    """Compares an experiment with a record that `read_matching_record` has returned.

    Args:
      record: the record of the run; empty if the run is new.
      has_begun: whether the run has a checkpoint.
      is_finished: returns whether the run would take no further step with this experiment.
      is_swept: whether the run belongs to a sweep.

    Raises:
      Refused: see the top of this file.
    """
    new = fingerprint.of(config, checked)
    differences = Differences(new)
    if UNTRACED in new:
        differences.doubts.append(
            "changes to the training step cannot be detected, because its fingerprint fails with "
            f"{new[UNTRACED]}"
        )
    if not record:
        return differences

    edits = _find_edits(config, record)
    changes = find_changes(config, folder, record)
    _sort_fields(differences, changes, checked)
    is_same_text = config_diff.same_source(record["source"], config.source)
    if not has_begun and is_same_text and all(change.field for change in changes):
        return Differences(new, harmless=changes, has_new_code=bool(edits))

    if isinstance(record.get(FINGERPRINT), Mapping):
        differences.has_new_code = bool(edits)
        comparison = changed_computation.compare_fingerprints(
            config, folder, record, checked, new, changes
        )
        _check_resharding(differences, comparison, folder, edits, is_swept=is_swept)
        _sort_parts(differences, comparison, config, folder, record, changes, is_swept=is_swept)
        files = [edit for edit in edits if edit.startswith("file ")]
        if files and "examples" not in new and "data" not in new:
            differences.doubts.append(
                f"{files[0]}; the run is kept, because its first batch is the same, but later batches "
                "cannot be compared"
            )
    elif edits:  # The run is older than fingerprints, and gets none from other code than its own.
        differences.fingerprint = None
        differences.doubts.append(f"the results so far may be those of other code: {edits[0]}")
    elif any(change.field_class is LENGTH for change in changes):
        differences.notes.append(
            "a schedule that depends on the steps jumps where the run is extended"
        )

    if not differences.of_result and has_begun and has_unseen_data(config.experiment):
        replay = replay_batches(config.experiment, folder, record, is_finished=is_finished())
        differences.caveat = replay.warning
        if replay.change:
            differences.of_result.append(replay.change)
    if new.get(ALL_EXAMPLES) == SAMPLED_ONLY and "data" not in new and is_finished():
        differences.caveat = (
            "only a sample of these large training data is compared with those of the finished run; if you "
            f"have edited single examples, {suggest_fixes(config, folder)}"
        )
    elif new.get("all_evaluation_data") == SAMPLED_ONLY and is_finished():
        differences.caveat = (
            "only a sample of these large evaluation data is compared with those of the finished run; if you "
            f"have edited single examples, {suggest_fixes(config, folder)}"
        )
    if any(x.field == "privacy.ledger" and x.old is None for x in changes) and is_finished():
        differences.caveat = (
            "this run has ended without that ledger, which does not count its epsilon"
        )
    if is_swept and differences.of_result:
        raise _make_error(config, folder, differences.describe_result(), is_swept=True)
    if differences.describe_result() and is_finished():
        if differences.is_only_evaluation and lacks_last_evaluation(config.experiment, folder):
            return differences  # This may be the fix of the evaluation that has failed.
        fixes = suggest_fixes(config, folder)
        if "evaluations" in differences.describe_result():
            fixes += "; to evaluate its model again, use jd.load_model or jaxdist eval --config"
        error = (
            f"{folder} holds a finished run of another experiment ({differences.describe_result()}): "
            f"{fixes}"
        )
        if not (
            differences.is_only_evaluation and _has_other_evaluation_batches(config, record, new)
        ):
            raise Refused(error)
        differences.error_unless_same_metrics = error
        differences.of_result = []
    return differences


def _has_other_evaluation_batches(config: Config, record: Record, new: Fingerprint) -> bool:
    """Whether a batch size may be why the evaluations differ, and this process alone can repeat them."""
    old = record[FINGERPRINT]
    is_alone = coordinator.rank_and_size()[1] == 1 and config.experiment.joint is None
    return is_alone and EVALUATION_ROWS in old and old[EVALUATION_ROWS] != new.get(EVALUATION_ROWS)


def _sort_fields(differences: Differences, changes: list[Change], checked: Checked) -> None:
    """Enters the changed fields by their classes."""
    for change in changes:
        reason = ""
        if change.field == "execution.accumulate":
            reason = fingerprint.explain_microbatch_effect(checked)
        if reason:
            differences.of_result.append(f"{describe_changes([change])}, and {reason}")
        elif change.field_class in (ADJUSTABLE, RESULT):
            differences.of_result.append(describe_changes([change]))
        elif change.field:
            differences.harmless.append(change)


def _check_resharding(
    differences: Differences,
    comparison: Comparison,
    folder: Path,
    edits: list[str],
    *,
    is_swept: bool,
) -> None:
    """Rejects another sharding where it could hide a change of the initial parameters."""
    if not comparison.is_resharded or comparison.is_upgraded:
        return
    if edits:
        raise Refused(
            f"{folder}: {RESHARDED}, and the code has changed ({edits[0]}); resume once with only one of the "
            "two changes, or choose another folder"
        )
    if is_swept:
        raise Refused(
            f"{folder}: {RESHARDED}; keep the sharding of this sweep, or choose another folder"
        )
    differences.notes.append(
        f"{RESHARDED}; the run keeps the weights of its checkpoint, also the frozen ones"
    )


def _sort_parts(
    differences: Differences,
    comparison: Comparison,
    config: Config,
    folder: Path,
    record: Record,
    changes: list[Change],
    *,
    is_swept: bool,
) -> None:
    """Enters or rejects the differing parts of a fingerprint, and the options that set no field."""
    edits = _find_edits(config, record)
    if edits and comparison.is_upgraded and config.experiment.joint is not None:
        # A site cannot repeat its losses alone. The shared folder compares its model and its optimizers.
        differences.doubts.append(f"the versions and the code have changed ({edits[0]})")
        edits = []
    options = [change for change in changes if not change.field]
    are_explained = len(options) <= _count_explanations(changes, comparison)
    of_length = []
    if are_explained:
        of_length = changed_computation.find_parts_of_length(
            config, folder, record, comparison, changes, is_edited=bool(edits)
        )

    parts = comparison.parts
    is_suspect = bool(edits) or not are_explained
    if comparison.is_upgraded and is_suspect:
        if _is_only_upgraded(comparison, config, folder, record, edits):
            parts = []
        of_length = []
    elif comparison.is_upgraded:
        trusts_step = bool(config.source) and not of_length
        parts, doubtful = changed_computation.split_parts_after_upgrade(
            comparison, trusts_step=trusts_step
        )
        if options:  # An option is the likelier cause.
            parts += doubtful
        elif doubtful:
            differences.doubts.append(
                f"the run differs from this experiment in {comparison.describe(doubtful)}, either because "
                "of a change of yours or because the versions have changed"
            )
    of_length = [part for part in of_length if part in parts]
    parts = [part for part in parts if part not in of_length]

    # Other evaluations leave the model as it is, unless they decide when to stop.
    of_model = [
        x for x in parts if config.stop is not None or not allows("fingerprint", x, UNFINISHED)
    ]
    is_traced = "step" in comparison.old and "step" in comparison.new
    causes = [change for change in changes if config.source and _may_cause_difference(change)]
    if (of_model and (edits or causes)) or (is_suspect and not is_traced):
        what = comparison.describe(parts) or "the training step cannot be compared"
        reasons = filter(None, [describe_changes(causes), what, *edits[:1]])
        raise _make_error(config, folder, "; ".join(reasons), is_swept=is_swept, causes=causes)

    has_other_model = of_model or of_length or differences.of_result or not are_explained
    differences.is_only_evaluation = bool(parts) and not has_other_model
    if not are_explained:
        differences.of_result.append(
            f"{describe_changes(options)}, with an effect that jaxdist cannot see"
        )
    elif parts and options:
        differences.of_result.append(describe_changes(options))
    else:
        differences.harmless += options
    if parts:
        differences.of_result.append(comparison.describe(parts))
    if of_length:
        lengths = describe_changes(change for change in changes if change.field_class is LENGTH)
        differences.of_length = "; ".join(
            [f"{comparison.describe(of_length)}, while {lengths}", *edits[:1]]
        )
    if comparison.has_other_remat and not options and not comparison.is_upgraded:
        differences.notes.append(
            "activation checkpointing has changed, which leaves the result as it is"
        )
    if comparison.has_other_metrics and not comparison.is_upgraded:
        differences.doubts.append(
            "the loss reports other metrics now, which leaves the model as it is; the steps so far keep the "
            "metrics that they have recorded"
        )
    if HYPERPARAMETERS in comparison.parts:
        differences.hyperparameters = fingerprint.find_new_hyperparameters(
            comparison.old, comparison.new
        )


def _count_explanations(changes: list[Change], comparison: Comparison) -> int:
    """Counts the visible effects for which no option has been found, such as the steps of `--epochs`.

    A fingerprint does not see everything. So an option is harmless only if there is an effect that explains
    it, and not merely because it seems to have none.
    """
    matched_values = [(x.old, x.new) for x in changes if x.field and x.option]
    unmatched = [x for x in changes if not x.option and (x.old, x.new) not in matched_values]
    # The sharding follows from the mesh axes, and intervals often follow from the steps.
    unmatched = [x for x in unmatched if x.field != "execution.sharding"]
    classes = {change.field_class for change in unmatched}
    if any(change.field_class is LENGTH for change in changes):
        classes.discard(MONITORING)
    has_other_evaluations = any(allows("fingerprint", x, UNFINISHED) for x in comparison.parts)
    if comparison.is_upgraded:  # Digests of programs then differ by themselves.
        return len(classes)
    other_effects = comparison.has_other_remat + comparison.has_other_metrics
    return len(classes) + other_effects + has_other_evaluations


def _may_cause_difference(change: Change) -> bool:
    """Whether an option is to blame if the computation differs, as `--accumulate` is for a larger batch.

    The length, the sharding, the sites and the privacy budget have always been free to change along with
    something that no record holds.
    """
    if not change.option or change.field.startswith(("joint.", "privacy.", "execution.fsdp")):
        return False
    return change.field_class is not LENGTH


def _is_only_upgraded(
    comparison: Comparison, config: Config, folder: Path, record: Record, edits: list[str]
) -> bool:
    """Whether an upgrade explains all differing parts. Rejects an edit if that remains open."""
    has_same_numbers = comparison.old.get("numbers") == comparison.new["numbers"]
    may_be_upgrade = all(allows("fingerprint", part, UPGRADED) for part in comparison.parts)
    if not (comparison.parts and has_same_numbers and may_be_upgrade):
        return False
    if changed_computation.is_same_after_upgrade(config, folder, record, comparison):
        return True
    if edits:
        raise Refused(
            f"--workdir {folder} holds a run of other versions or devices whose code has changed since then "
            f"({edits[0]}), and may compute something else now: repeat the command once with the earlier "
            f"code (see {run_folder.SOURCE} in that folder) and edit it then, or choose another folder"
        )
    return False


def _find_edits(config: Config, record: Record) -> list[str]:
    return provenance.edits(record, {"source": config.source, "modules": config.modules})


def _make_error(
    config: Config, folder: Path, changed: str, *, is_swept: bool, causes: Sequence[Change] = ()
) -> Refused:
    fixes = suggest_fixes(config, folder) + _suggest_sweep(config, causes)
    if is_swept:
        overwrite = "--resume overwrite" if config.source else 'resume="overwrite"'
        fixes = (
            f"choose another folder, or train the changed runs of this sweep again with {overwrite}"
        )
    return Refused(f"{folder} holds another experiment ({changed}): undo the change, {fixes}")


def _suggest_sweep(config: Config, causes: Sequence[Change]) -> str:
    """Whoever changes one hyperparameter usually wants to compare its values."""
    experiment = config.experiment
    if len(causes) != 1 or experiment.joint is not None or experiment.privacy is not None:
        return ""
    change = causes[0]
    if not (isinstance(change.old, float) and isinstance(change.new, float)):
        return ""
    return f"; jaxdist sweep with --set {change.option}={change.old},{change.new} compares both"


def renew_fields(
    differences: Differences, config: Config, record: Record, *, step: int, is_finished: bool
) -> dict[str, Any]:
    """The fields of a record that change when its run resumes from a step."""
    if (
        is_finished
        and (differences.harmless or differences.doubts or differences.error_unless_same_metrics)
        and not differences.has_new_code
    ):
        return {}  # The record says how the run was trained.
    fields: dict[str, Any] = {FIELDS: describe_fields(config.experiment)}
    if differences.fingerprint is not None:
        fields[FINGERPRINT] = differences.fingerprint

    changed = differences.describe_result()
    if differences.has_new_code or differences.harmless or changed:
        fields |= config_file.record_fields(config)
        fields["better"] = directions(config.experiment.task.evaluations)
        if not differences.has_new_code:
            del fields["modules"]
    if step and changed:
        entry: dict[str, Any] = {"step": step, "changed": changed}
        if differences.hyperparameters:
            entry[HYPERPARAMETERS] = differences.hyperparameters
        fields[CHANGES] = [*run_folder.recorded_changes(record), entry]
    if step and differences.harmless:
        options = [
            x.option for x in differences.harmless if x.field_class in (MONITORING, EXECUTION, None)
        ]
        entry = {
            "step": step,
            "changed": describe_changes(differences.harmless),
            "options": [option for option in options if option],
        }
        fields[ADJUSTMENTS] = [*run_folder.recorded_changes(record, ADJUSTMENTS), entry]
    for change in differences.harmless:
        if change.field_class is LENGTH and change.old < change.new:
            fields[EXTENDED] = [*record.get(EXTENDED, ()), change.old]
    return {name: value for name, value in fields.items() if record.get(name) != value}
