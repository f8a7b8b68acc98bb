"""Classifies each field of an experiment by what a change of it means for a run that has begun.

| class      | an unfinished run          | a finished run |
|------------|----------------------------|----------------|
| monitoring | resumes                    | is complete    |
| execution  | resumes, and records it    | is complete    |
| length     | takes the new length       | is extended    |
| adjustable | resumes with a warning     | is rejected    |
| result     | is rejected                | is rejected    |
"""

import enum
from collections.abc import Sequence
from typing import Any

from jaxdist.run.experiment import Experiment
from jaxdist.run.record.as_json import as_json


class FieldClass(enum.Enum):
    """A row of the table above."""

    MONITORING = "monitoring"
    EXECUTION = "execution"
    LENGTH = "length"
    ADJUSTABLE = "adjustable"
    RESULT = "result"


MONITORING, EXECUTION, LENGTH, ADJUSTABLE, RESULT = FieldClass

# Records store these names. A test fails for a field that has no row.
FIELD_CLASSES = {
    "algorithm": RESULT,
    "task": RESULT,
    "steps": LENGTH,
    "workers": RESULT,
    "seed": RESULT,
    "evaluate_every": MONITORING,
    "save_every": MONITORING,
    "report_every": MONITORING,
    "steps_per_call": EXECUTION,
    "resident": EXECUTION,
    "keep": MONITORING,
    "stop": RESULT,
    "writers": MONITORING,
    "schedules": MONITORING,
    "profile": MONITORING,
    "peak_flops": MONITORING,
    "callbacks": MONITORING,
    "evaluate_workers": MONITORING,
    "execution.accumulate": EXECUTION,
    "execution.compute_dtype": RESULT,
    "execution.batch_axes": EXECUTION,
    "execution.reproducible": EXECUTION,
    "execution.model_axes": EXECUTION,
    "execution.fsdp": EXECUTION,  # The size of that one among the `model_axes`.
    "execution.sharding": EXECUTION,
    "execution.overlap": EXECUTION,
    "execution.clock": RESULT,
    "execution.network": RESULT,
    "execution.bucket_bytes": EXECUTION,
    "execution.finite": MONITORING,
    "execution.gradient_norm": MONITORING,
    "execution.learning_rate": MONITORING,
    "execution.metrics": MONITORING,
    "execution.spread_examples": EXECUTION,
    "execution.compiler_options": EXECUTION,
    "joint": RESULT,
    "joint.folder": EXECUTION,
    "joint.site": RESULT,
    "joint.sites": RESULT,
    "joint.deadline_seconds": EXECUTION,
    "joint.compressor": RESULT,
    "joint.workers": RESULT,
    "joint.topology": RESULT,
    "joint.quorum": ADJUSTABLE,
    "joint.round_seconds": ADJUSTABLE,
    "joint.key_file": EXECUTION,
    "joint.weight": ADJUSTABLE,
    "joint.min_sites": EXECUTION,
    "joint.share_metrics": MONITORING,
    "joint.min_examples": MONITORING,
    "joint.wait_for_restart": EXECUTION,
    "joint.initial_sites": EXECUTION,
    "joint.route": EXECUTION,
    "joint.signing_key_file": EXECUTION,
    "joint.members_file": EXECUTION,
    "joint.continue_from": EXECUTION,  # The shared folder compares the training in it.
    "joint.continue_at": RESULT,
    "privacy": RESULT,
    "privacy.epsilon": ADJUSTABLE,
    "privacy.delta": RESULT,
    "privacy.clip_norm": RESULT,
    "privacy.ledger": EXECUTION,
    "privacy.total_epsilon": EXECUTION,
}
# These fields are made of functions, so the fingerprint compares them.
FINGERPRINTED = "algorithm", "task", "stop"
# These monitoring fields determine what a stopping criterion sees.
SEEN_BY_STOP = "evaluate_every", "evaluate_workers", "joint.share_metrics", "joint.min_examples"


def classify_field(name: str, *, has_stop: bool) -> FieldClass:
    """The class of a field in an experiment with or without a stopping criterion."""
    if has_stop and name in SEEN_BY_STOP:
        return ADJUSTABLE
    return FIELD_CLASSES[name]


def describe_fields(experiment: Experiment) -> dict[str, Any]:
    """The value of each field as JSON, by its name in `FIELD_CLASSES`."""
    fields = split_model_axes(experiment.execution.model_axes)
    for name in FIELD_CLASSES:
        owner_name, _, attribute = name.rpartition(".")
        owner = getattr(experiment, owner_name) if owner_name else experiment
        if owner is None or name in FINGERPRINTED or name in fields:
            continue
        value = getattr(owner, attribute)
        if name in ("joint", "privacy"):
            fields[name] = value is not None
        elif name in ("joint.compressor", "joint.topology"):
            fields[name] = repr(value)  # The shared folder compares the same text.
        else:
            fields[name] = as_json(value)
    return fields


def split_model_axes(model_axes: Sequence[Sequence[Any]]) -> dict[str, Any]:
    """Describes the axis "fsdp" apart from the others, because configs have an option for its size.

    >>> split_model_axes([("fsdp", 4), ("tensor", 2)])
    {'execution.fsdp': 4, 'execution.model_axes': {'tensor': 2}}
    """
    sizes = {name: as_json(size) for name, size in model_axes}
    return {"execution.fsdp": sizes.pop("fsdp", 1), "execution.model_axes": sizes}
