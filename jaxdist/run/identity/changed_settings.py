"""Finds the fields and options that differ from the record of a run, without tracing anything."""

import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from jaxdist.run.config.command_line import aliases
from jaxdist.run.config.config_file import Config
from jaxdist.run.identity import field_classes
from jaxdist.run.identity.field_classes import FieldClass, classify_field, describe_fields
from jaxdist.run.identity.options import upgrade_signature
from jaxdist.run.record.as_json import with_defaults
from jaxdist.run.record.run_folder import FIELDS, FINGERPRINT, Record
from jaxdist.storage import privacy_status
from jaxdist.utils import data_versions


class Change(NamedTuple):
    """A field or an option with another value than in the record.

    Attributes:
      field: the name of the field; empty for an option whose values no field has.
      option: the name of the option; empty for a field whose values no option has.
      label: what the user calls it.
      field_class: the class of the field; None if there is no field.
    """

    field: str
    option: str
    label: str
    old: Any
    new: Any
    field_class: FieldClass | None = None


def describe_changes(changes: Iterable[Change]) -> str:
    """Names each change with its old and its new value.

    >>> describe_changes([Change("seed", "seed", "--seed", 0, 1)])
    '--seed was 0 and is 1'
    """
    return ", ".join(f"{x.label} was {x.old!r:.300} and is {x.new!r:.300}" for x in changes)


def find_changes(config: Config, folder: Path, record: Record) -> list[Change]:
    """Lists the changed fields and options. An option that has the values of a field is listed with it."""
    new_fields = describe_fields(config.experiment)
    options = _find_changed_options(config, record)
    old_fields = record.get(FIELDS)
    if not isinstance(old_fields, Mapping):
        old_fields = _infer_old_fields(new_fields, options, folder, record)

    changes = []
    for name, new in new_fields.items():
        old = old_fields.get(name, new)
        if name == "execution.compute_dtype":  # `MixedPrecision` has got more fields.
            old = with_defaults(old, config.experiment.execution.compute_dtype, new)
        if old != new:
            field_class = classify_field(name, has_stop=config.stop is not None)
            changes.append(Change(name, "", name, old, new, field_class))

    # Two options may have the same values, as in `--epochs 2 --accumulate 2`. The name breaks the tie.
    for needs_same_name in (True, False):
        for index, change in enumerate(changes):
            matches = [x for x in options if (x.old, x.new) == (change.old, change.new)]
            if needs_same_name:
                matches = [x for x in matches if _is_named_after(x.option, change.field)]
            if matches and not change.option:
                options.remove(matches[0])
                changes[index] = change._replace(option=matches[0].option, label=matches[0].label)
    return [*options, *changes]


def _is_named_after(option: str, field: str) -> bool:
    return option in (field, field.rpartition(".")[2])


def _find_changed_options(config: Config, record: Record) -> list[Change]:
    new = config.keywords
    old = record["keywords"]
    if not config.source:
        old = upgrade_signature(old, config)
    old = with_defaults(old, config.experiment, new)
    if not config.source:
        old = _flatten_signature(old)
        new = _flatten_signature(new)
        if FINGERPRINT in record:  # It covers the evaluations and the stopping criterion.
            del new["evaluations"], new["stop"]

    if not config.source:  # A field that was set and no longer exists is a change.
        new = {name: None for name in old if name.startswith("execution.")} | new

    # Release 0.4 has recorded a clipping norm of 1 for the default, which its runs keep.
    has_released_norm = config.data_version == data_versions.FIRST and old.get("clip_norm") == 1
    if has_released_norm and "total_epsilon" in old and new.get("clip_norm") is None:
        old = old | {"clip_norm": None}

    changes = []
    for name in sorted(old.keys() & new.keys()):
        label = name
        if config.source:
            label = "--" + aliases(new).get(name, name).replace("_", "-")
        if old[name] != new[name] and not _are_same_files(old[name], new[name]):
            changes.append(Change("", name, label, old[name], new[name]))
    return changes


def _are_same_files(old: Any, new: Any) -> bool:
    """Whether two values of an option are two spellings of the same existing paths."""
    if isinstance(old, list) and isinstance(new, list):
        return len(old) == len(new) and all(map(_are_same_files, old, new))
    if not (isinstance(old, str) and isinstance(new, str)):
        return False
    return old == new or (
        os.path.exists(old) and os.path.exists(new) and os.path.samefile(old, new)
    )


def _flatten_signature(signature: Mapping[str, Any]) -> dict[str, Any]:
    """Gives the nested values of `options.signature` the names and the form of `describe_fields`."""
    flat = dict(signature)
    for owner in ("execution", "joint", "privacy"):
        nested = signature.get(owner)
        if isinstance(nested, dict):
            flat |= {f"{owner}.{name}": value for name, value in nested.items()}
        flat[owner] = nested is not None
    return flat | field_classes.split_model_axes(flat.get("execution.model_axes", ()))


def _infer_old_fields(
    new_fields: Mapping[str, Any], options: list[Change], folder: Path, record: Record
) -> dict[str, Any]:
    """What is known of the fields of a run of release 0.4.0 or earlier, which recorded only options.

    An option that has the name and the value of a field now has also set that field then.
    """
    old_fields = {}
    for option in options:
        for name, value in new_fields.items():
            if _is_named_after(option.option, name) and option.new == value:
                old_fields[name] = option.old
    if "steps" in record:
        old_fields["steps"] = record["steps"]
    status = privacy_status.read(folder).get(privacy_status.PRIVACY)
    if status:
        old_fields["privacy.epsilon"] = status["planned_epsilon"]
        old_fields["privacy.delta"] = status["delta"]
        old_fields["privacy.clip_norm"] = status["clip_norm"]
    return old_fields
