"""Classifies each field of an experiment by what a change of it means for a run that has begun."""

from collections.abc import Sequence
from typing import Any

from jaxdist.run.experiment import Experiment, get_best_metric
from jaxdist.run.identity.difference import Kind
from jaxdist.run.record.as_json import as_json
from jaxdist.utils.credentials import conceal

# Records store these names. A test fails for a field that has no row.
FIELD_CLASSES = {
    "algorithm": Kind.RESULT,
    "task": Kind.RESULT,
    "steps": Kind.LENGTH,
    "workers": Kind.RESULT,
    "worker_axis": Kind.EXECUTION,
    "mesh": Kind.EXECUTION,
    "user_layout": Kind.EXECUTION,
    "seed": Kind.RESULT,
    "evaluate_every": Kind.MONITORING,
    "save_every": Kind.MONITORING,
    "report_every": Kind.MONITORING,
    "steps_per_call": Kind.EXECUTION,
    "resident": Kind.EXECUTION,
    "keep": Kind.MONITORING,
    "stop": Kind.RESULT,
    "writers": Kind.MONITORING,
    "schedules": Kind.MONITORING,
    "profile": Kind.MONITORING,
    "peak_flops": Kind.MONITORING,
    "callbacks": Kind.MONITORING,
    "evaluate_workers": Kind.MONITORING,
    "start": Kind.RESULT,
    "plateau": Kind.RESULT,
    "execution.accumulate": Kind.EXECUTION,
    "execution.compute_dtype": Kind.RESULT,
    "execution.batch_axes": Kind.EXECUTION,
    "execution.reproducible": Kind.EXECUTION,
    "execution.model_axes": Kind.EXECUTION,
    "execution.fsdp": Kind.EXECUTION,  # The size of that one among the `model_axes`.
    "execution.sharding": Kind.EXECUTION,
    "execution.overlap": Kind.EXECUTION,
    "execution.clock": Kind.RESULT,
    "execution.network": Kind.RESULT,
    "execution.bucket_bytes": Kind.EXECUTION,
    "execution.finite": Kind.MONITORING,
    "execution.gradient_norm": Kind.MONITORING,
    "execution.parameter_norms": Kind.MONITORING,
    "execution.learning_rate": Kind.MONITORING,
    "execution.metrics": Kind.MONITORING,
    "execution.spread_examples": Kind.EXECUTION,
    "execution.compiler_options": Kind.EXECUTION,
    "execution.allow": Kind.EXECUTION,
    "execution.master_weights": Kind.EXECUTION,  # Unless weights arrive in 16 bits.
    "execution.memory_bytes": Kind.EXECUTION,
    "joint": Kind.AGREEMENT,
    "joint.folder": Kind.EXECUTION,
    "joint.site": Kind.AGREEMENT,
    "joint.sites": Kind.AGREEMENT,
    "joint.deadline_seconds": Kind.EXECUTION,
    "joint.compressor": Kind.AGREEMENT,
    "joint.workers": Kind.AGREEMENT,
    "joint.topology": Kind.AGREEMENT,
    "joint.quorum": Kind.RESULT,
    "joint.round_seconds": Kind.RESULT,
    "joint.key_file": Kind.EXECUTION,
    "joint.weight": Kind.RESULT,
    "joint.min_sites": Kind.EXECUTION,
    "joint.share_metrics": Kind.MONITORING,
    "joint.min_examples": Kind.MONITORING,
    "joint.wait_for_restart": Kind.EXECUTION,
    "joint.initial_sites": Kind.EXECUTION,
    "joint.route": Kind.EXECUTION,
    "joint.signing_key_file": Kind.EXECUTION,
    "joint.members_file": Kind.EXECUTION,
    "joint.continue_from": Kind.EXECUTION,  # The shared folder compares the training in it.
    "joint.continue_at": Kind.AGREEMENT,
    "joint.unencrypted": Kind.EXECUTION,
    "joint.mixed_privacy": Kind.EXECUTION,
    "joint.compare_outputs": Kind.EXECUTION,
    "privacy": Kind.AGREEMENT,
    "privacy.epsilon": Kind.RESULT,
    "privacy.delta": Kind.AGREEMENT,
    "privacy.clip_norm": Kind.AGREEMENT,
    "privacy.ledger": Kind.EXECUTION,
    "privacy.total_epsilon": Kind.EXECUTION,
}
# These fields are made of functions, so the fingerprint compares them.
FINGERPRINTED = "algorithm", "task", "stop", "start"
# A run has translated these fields into `workers` and `execution.model_axes`.
TRANSLATED = "worker_axis", "mesh", "user_layout"
# These monitoring fields determine what a stopping criterion or a plateau sees.
SEEN_BY_STOP = "evaluate_every", "evaluate_workers", "joint.share_metrics", "joint.min_examples"


def classify_field(name: str, *, is_steered: bool) -> Kind:
    """The class of a field in an experiment whose evaluations do or do not steer it."""
    if is_steered and name in SEEN_BY_STOP:
        return Kind.RESULT
    return FIELD_CLASSES[name]


def describe_fields(experiment: Experiment) -> dict[str, Any]:
    """The value of each field as JSON, by its name in `FIELD_CLASSES`."""
    fields = split_model_axes(experiment.execution.model_axes)
    for name in FIELD_CLASSES:
        owner_name, _, attribute = name.rpartition(".")
        owner = getattr(experiment, owner_name) if owner_name else experiment
        if owner is None or name in (*FINGERPRINTED, *TRANSLATED) or name in fields:
            continue
        value = getattr(owner, attribute)
        if name in ("joint", "privacy"):
            fields[name] = value is not None
        elif name == "resident":  # Runs from before its default became None have False.
            fields[name] = bool(value)
        elif name == "plateau" and value is not None:
            fields[name] = as_json(value) | {"metric": get_best_metric(experiment)}
        elif name in ("joint.compressor", "joint.topology"):
            fields[name] = repr(value)  # The shared folder compares the same text.
        else:
            fields[name] = conceal(as_json(value))
    return fields


def split_model_axes(model_axes: Sequence[Sequence[Any]]) -> dict[str, Any]:
    """Describes the axis "fsdp" apart from the others, because configs have an option for its size.

    >>> split_model_axes([("fsdp", 4), ("tensor", 2)])
    {'execution.fsdp': 4, 'execution.model_axes': {'tensor': 2}}
    """
    sizes = {name: as_json(size) for name, size in model_axes}
    return {"execution.fsdp": sizes.pop("fsdp", 1), "execution.model_axes": sizes}
