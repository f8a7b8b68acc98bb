"""Lists the parts of a fingerprint that differ, and says how certain each difference is."""

import dataclasses
import math
from collections.abc import Collection, Sequence
from typing import cast

from jaxdist.execution.detectors import Finding
from jaxdist.execution.trainer import measure_split
from jaxdist.jaxprs import digests
from jaxdist.processes import coordinator
from jaxdist.run.checks.task import Checked
from jaxdist.run.config.config_file import Config
from jaxdist.run.experiment import trainer_of
from jaxdist.run.identity import fingerprint, sketches, step_fingerprint
from jaxdist.run.identity.changed_settings import Settings
from jaxdist.run.identity.difference import Difference, Kind, Origin
from jaxdist.run.identity.fingerprint import (
    DEFAULT_REMAT,
    EARLY_STOPPING,
    EVALUATION_ROWS,
    FILES,
    HYPERPARAMETERS,
    NAMED_ARRAYS,
    WITHOUT_METRICS,
    Fingerprint,
)
from jaxdist.storage.metric_records import stream_metrics
from jaxdist.storage.stored_run import StoredRun
from jaxdist.utils.policies import UNFINISHED, UPGRADED, allows, differences
from jaxdist.utils.result_warnings import ignore_warnings

ACCUMULATE = "execution.accumulate"
# These fields of `Execution` are not part of the digest of a step.
UNTRACED_FIELDS = "fsdp", "sharding", "spread_examples", "compiler_options"
# The versions on which the bits of data that were computed may depend.
ARITHMETIC = "jax", "jaxlib", "numpy", "on"

OTHER_REMAT = Difference("remat", Kind.EXECUTION, "activation checkpointing has changed")
MORE_PATIENCE = Difference("patience", Kind.MONITORING, "early stopping has more patience")
OTHER_METRICS = Difference(
    "loss_metrics",
    Kind.LOSS_METRICS,
    "the loss reports other metrics now, which leaves the model as it is; the steps so far keep the "
    "metrics that they have recorded",
)


def compare_fingerprints(old: Fingerprint, new: Fingerprint, config: Config) -> list[Difference]:
    """The parts that differ. Each is certain and of unrecorded origin, until more is known about it."""
    parts = differences("fingerprint", old, new)
    remarks = []
    if "data" not in parts and fingerprint.compare_files(old, new.get(FILES, {})) == "changed":
        parts.append("data")
    if is_resharded(old, new) and "parameters" in parts:
        parts.remove("parameters")

    has_other_remat = "forward" in old and old.get("remat") != new.get("remat")
    # The models of a later release recompute or name arrays that those of the run did not.
    has_new_default = any(new.get(x) and x not in old for x in (DEFAULT_REMAT, NAMED_ARRAYS))
    is_same_forward = "forward" in old and old["forward"] == new.get("forward")
    if "step" in parts and is_same_forward and (has_other_remat or has_new_default):
        parts.remove("step")
    if has_other_remat and (old.get("remat") or not has_new_default):
        remarks.append(OTHER_REMAT)

    is_same_training = WITHOUT_METRICS in old and old[WITHOUT_METRICS] == new.get(WITHOUT_METRICS)
    if "step" in parts and is_same_training and config.stop is None:
        parts.remove("step")
        remarks.append(OTHER_METRICS)

    if "stop" in parts and _has_more_patience(old, new):
        parts.remove("stop")
        remarks.append(MORE_PATIENCE)

    results = []
    for part in parts:
        description = fingerprint.describe_part(part, old, new)
        kind = _classify_part(part, old, new, config)
        results.append(Difference(part, kind, description, Origin.UNRECORDED))
    return [*results, *remarks]


def _has_more_patience(old: Fingerprint, new: Fingerprint) -> bool:
    """Whether the new criterion would have taken all steps that the old one has."""
    if EARLY_STOPPING not in old or EARLY_STOPPING not in new:
        return False
    old_metric, old_patience, old_delta = old[EARLY_STOPPING]
    new_metric, new_patience, new_delta = new[EARLY_STOPPING]
    return (old_metric, old_delta) == (new_metric, new_delta) and new_patience > old_patience


def _classify_part(part: str, old: Fingerprint, new: Fingerprint, config: Config) -> Kind:
    if part == "stop":
        return Kind.ADJUSTABLE
    if not allows("fingerprint", part, UNFINISHED):
        return Kind.RESULT

    can_verify = coordinator.rank_and_size()[1] == 1 and config.experiment.joint is None
    has_other_rows = EVALUATION_ROWS in old and old[EVALUATION_ROWS] != new.get(EVALUATION_ROWS)
    return Kind.EVALUATION_BATCHES if can_verify and has_other_rows else Kind.EVALUATION


def is_resharded(old: Fingerprint, new: Fingerprint) -> bool:
    """Whether the initial parameters were traced for one fingerprint, and sampled for the other."""
    return type(old.get("parameters")) is not type(new.get("parameters"))


def is_upgraded(old: Fingerprint, new: Fingerprint) -> bool:
    """Whether two fingerprints were made with other versions or on other chips."""
    return old.get("versions") != new.get("versions") or _has_other_chip(old, new)


def has_other_arithmetic(old: Fingerprint, new: Fingerprint) -> bool:
    """Whether the libraries or the chips that compute data have changed."""
    new_versions = new.get("versions", {})
    old_versions = old.get("versions", new_versions)
    has_other_versions = any(old_versions.get(x) != new_versions.get(x) for x in ARITHMETIC)
    return has_other_versions or _has_other_chip(old, new)


def _has_other_chip(old: Fingerprint, new: Fingerprint) -> bool:
    return "chip" in old and old["chip"] != new.get("chip")


def weigh_evidence(
    part: Difference, old: Fingerprint, new: Fingerprint, *, is_same_code: bool
) -> Difference | None:
    """Marks a part that rounding or an upgrade may explain as uncertain; None if it shows nothing at all.

    Args:
      is_same_code: whether the code of the experiment is known to be that of the run.
    """
    of_machine = part._replace(is_certain=False, origin=Origin.MACHINE)
    distance = sketches.measure_distance(part.name, old, new)
    if distance is not None and distance <= sketches.ROUNDING:
        return of_machine
    if not is_upgraded(old, new) or part.name in (HYPERPARAMETERS, MORE_PATIENCE.name):
        return part
    if part.name == "data" and fingerprint.compare_files(old, new.get(FILES, {})) == "changed":
        return part
    if part.name in (OTHER_REMAT.name, OTHER_METRICS.name):
        return None

    # Another version may hold the same data set in more or fewer closures.
    if part.name == "evaluation_sizes" and _collect_sizes(old) == _collect_sizes(new):
        return None

    # Two versions may trace to different equations, so the constants of a step are the better evidence.
    if part.name == "step" and not is_same_code and old.get("constants") != new.get("constants"):
        old_numbers = set(old.get("numbers", ()))
        new_numbers = set(new.get("numbers", ()))
        is_replaced = bool(old_numbers - new_numbers and new_numbers - old_numbers)
        return part._replace(is_certain=is_replaced)

    has_old_format = old.get("versions", {}).get("format") != digests.FORMAT
    if has_old_format and part.origin is not Origin.DECLARED:
        return None
    if distance is not None:
        return of_machine if distance <= sketches.ROUNDING_OF_CHIPS else part

    old_jax = old.get("versions", {}).get("jax")
    new_jax = new.get("versions", {}).get("jax")
    if part.name == "step" and old_jax and old_jax != new_jax:
        description = f"the training step, as JAX {new_jax} traces it and JAX {old_jax} did"
        of_machine = of_machine._replace(description=description)

    is_of_code = allows("fingerprint", part.name, UPGRADED)
    if part.origin is not Origin.DECLARED:
        return of_machine if is_of_code else part._replace(is_certain=False)
    # Arrays that differ after an edit have no other excuse if the same libraries have computed them.
    has_excuse = is_of_code or has_old_format or has_other_arithmetic(old, new)
    return part._replace(is_certain=not has_excuse)


def _collect_sizes(parts: Fingerprint) -> dict[str, set[int]]:
    return {name: set(sizes) for name, sizes in parts.get("evaluation_sizes", {}).items()}


def list_blind_spots(
    old: Fingerprint, new: Fingerprint, settings: Settings, *, is_swept: bool
) -> list[Difference]:
    """What the fingerprints cannot compare, where that could hide an edit."""
    edits = settings.edits
    if not old:
        descriptions = [f"the results so far may be those of other code: {x}" for x in edits[:1]]
        return [Difference("modules", Kind.RESULT, x, is_certain=False) for x in descriptions]

    spots = []
    if edits and not ("step" in old and "step" in new):
        spots.append(Difference("untraced", Kind.RESULT, "the training step cannot be compared"))
    if is_resharded(old, new) and not is_upgraded(old, new):
        description = (
            "the initial parameters cannot be compared, because they are sharded differently now; the run "
            "keeps the weights of its checkpoint, also the frozen ones"
        )
        kind = Kind.RESULT if edits or is_swept else Kind.EXECUTION
        spots.append(Difference("resharded", kind, description, is_certain=kind is Kind.EXECUTION))
    return spots


def read_fingerprint(stored: StoredRun, new: Fingerprint, config: Config) -> Fingerprint:
    """The fingerprint of a run. Release 0.4.0 has an injected learning rate only among its metrics."""
    old = cast(Fingerprint, stored.fingerprint)
    new_values = new.get(HYPERPARAMETERS, {})
    rates = [path for path in new_values if path.endswith("/learning_rate")]
    is_scheduled = "learning_rate" in config.experiment.schedules
    if not old or HYPERPARAMETERS in old or len(rates) != 1 or is_scheduled:
        return old
    rate = next(iter(stream_metrics(stored.folder)), {}).get("learning_rate")
    if rate is None or math.isclose(rate, new_values[rates[0]], rel_tol=1e-2):
        return old
    return {**old, HYPERPARAMETERS: new_values | {rates[0]: rate}}


def trace_as_recorded(
    config: Config, checked: Checked, fields: Collection[Difference]
) -> Fingerprint:
    """The digests of the step with the recorded numbers and switches of `Execution`; empty if none differ."""
    execution = config.experiment.execution
    old_values = {}
    for field in fields:
        owner, _, name = field.name.partition(".")
        is_traced = owner == "execution" and name not in UNTRACED_FIELDS
        if field.kind is Kind.EXECUTION and is_traced and isinstance(field.old, int | None):
            old_values[name] = field.old
    if all(getattr(execution, name) == value for name, value in old_values.items()):
        return {}

    with ignore_warnings():
        execution = execution._replace(**old_values)
        experiment = dataclasses.replace(config.experiment, execution=execution)
        trainer = trainer_of(experiment, mesh=checked.trainer.mesh)
        return step_fingerprint.trace_step(experiment, checked._replace(trainer=trainer))


def measure_accumulation(fields: Sequence[Difference], checked: Checked) -> Finding | None:
    """Finds out why a changed `accumulate` affects the result; None if it does not, or has not changed.

    All processes call this, and only the first has the fields.
    """
    trainer = checked.trainer
    has_changed = any(field.name == ACCUMULATE for field in fields)
    # A private loss sees one example at a time.
    if not coordinator.broadcast_json("accumulate", has_changed) or trainer.spec.loss.is_private:
        return None

    state = trainer.init(checked.initial, share_frozen=True)
    trainer.check(state, checked.batch)
    findings = measure_split(trainer, state, trainer.put_batch(checked.batch), is_compared=True)
    effects = [finding for finding in findings if finding.microbatch_effect]
    return max(effects, key=lambda finding: finding.is_certain, default=None)


def classify_accumulation(field: Difference, finding: Finding | None) -> Difference:
    """Makes another number of microbatches adjustable if it affects the result of this loss."""
    if field.name != ACCUMULATE or finding is None:
        return field
    description = f"{field.description}, and {finding.microbatch_effect}"
    return field._replace(
        kind=Kind.ADJUSTABLE, description=description, is_certain=finding.is_certain
    )
