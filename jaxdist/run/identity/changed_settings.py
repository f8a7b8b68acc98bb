"""Lists the fields and options that differ from the record of a run, without tracing anything."""

import filecmp
import hashlib
import os
from collections.abc import Iterator, Mapping
from operator import attrgetter
from typing import Any, NamedTuple

from jaxdist.execution.loss.mixed_precision import MixedPrecision
from jaxdist.run.config import operational, recorded_options
from jaxdist.run.config.config_file import Config
from jaxdist.run.identity import field_classes
from jaxdist.run.identity.difference import Difference, Kind
from jaxdist.run.identity.field_classes import classify_field, describe_fields
from jaxdist.run.identity.options import upgrade_signature
from jaxdist.run.record import config_dependencies, config_diff, provenance
from jaxdist.run.record.as_json import add_defaults, as_json
from jaxdist.storage import privacy_status
from jaxdist.storage.stored_run import StoredRun
from jaxdist.utils.annotations import read_signature
from jaxdist.utils.credentials import conceal


class Settings(NamedTuple):
    """How the declared settings of an experiment differ from those of a run.

    Attributes:
      differences: those whose kind is known without tracing. An option that has the old and the new value of
        a field is listed as that field.
      open_options: the other options of a config, whose effect `changed_options.py` has to find.
      edits: describes each edit of the config, of its modules and of the small files that it reads.
      has_other_batch: whether the first batch of a script differs, which `changed_data.py` judges.
    """

    differences: list[Difference]
    open_options: list[Difference]
    edits: list[str]
    has_other_batch: bool = False


def compare_settings(config: Config, stored: StoredRun) -> Settings:
    """Compares the fields, the options and the text of a config with those of a run."""
    edits = provenance.list_edits(
        stored.record, {"source": config.source, "modules": config.modules}
    )
    if bool(stored.source) != bool(config.source):
        owner = stored.record["config"] or "jd.train"
        other_owner = Difference("source", Kind.RESULT, f"it holds a run of {owner}")
        return Settings([other_owner, *_compare_fields(config, stored, [])], [], edits)

    options = _compare_options(config, stored)
    fields = _compare_fields(config, stored, options)
    matched = {field.option for field in fields}
    if (
        stored.fields and stored.fingerprint
    ):  # That shows the effect of a field which the record lacks.
        matched |= {x for x in field_classes.FIELD_CLASSES if x.startswith("execution.")} - {
            *stored.fields
        }
    options = [option for option in options if option.name not in matched]
    if config.source and stored.fingerprint:
        return Settings(fields, options, edits)

    # Nothing can show that one of the remaining options, or an edit, is harmless.
    has_other_batch = not config.source and any(option.name == "data" for option in options)
    if has_other_batch:
        options = [option for option in options if option.name != "data"]
    if not config_diff.is_same_source(stored.source, config.source):
        description = f"{edits[0]}; the run is too old to show whether that matters"
        options.append(Difference("source", Kind.RESULT, description))
    return Settings([*options, *fields], [], edits, has_other_batch)


def _compare_fields(
    config: Config, stored: StoredRun, options: list[Difference]
) -> list[Difference]:
    new_fields = describe_fields(config.experiment)
    old_fields = stored.fields or _infer_old_fields(new_fields, options, stored)
    old_fields = {"plateau": None, **old_fields}  # Release 0.5.0 had none.

    fields = []
    for name, new in new_fields.items():
        old = old_fields.get(name, new)
        if old != new and isinstance(old, dict) and name != "execution.model_axes":
            value = attrgetter(name)(config.experiment)
            if not isinstance(value, Mapping):  # Its class may have got more fields since.
                old = add_defaults(old, value, new)
        if old != new:
            kind = _classify_change(name, old, new, config, stored)
            description = _describe_values(name, old, new)
            fields.append(Difference(name, kind, description, old=old, new=new))
    return _match_options(fields, options)


def _classify_change(name: str, old: Any, new: Any, config: Config, stored: StoredRun) -> Kind:
    if name == "steps" and new < old:
        saved_step = stored.saved_step or 0
        # An extension that has saved nothing can be taken back.
        is_ahead = new > saved_step or (new == saved_step and new in stored.earlier_lengths)
        if not is_ahead or config.experiment.joint is not None:
            return Kind.TOO_SHORT

    if name == "execution.compute_dtype":
        before = old if isinstance(old, dict) else as_json(MixedPrecision(old))
        after = new if isinstance(new, dict) else as_json(MixedPrecision(new))
        changed = {key for key in after if before.get(key) != after[key]}
        # The release that brought this field also brought the loss scale.
        was_unscaled = "execution.compiler_options" not in stored.fields
        if was_unscaled and after["loss_scale"] is None:
            changed.discard("loss_scale")
        if not changed:
            return Kind.EXECUTION
    is_steered = config.stop is not None or config.experiment.plateau is not None
    return classify_field(name, is_steered=is_steered)


def _match_options(fields: list[Difference], options: list[Difference]) -> list[Difference]:
    """Gives each field the option that is named after it, and has its old and its new value."""
    matched = []
    for field in fields:
        for option in options:
            has_values = (option.old, option.new) == (field.old, field.new)
            if has_values and _is_named_after(option.name, field.name):
                field = option._replace(name=field.name, kind=field.kind)
        matched.append(field)
    return matched


def _is_named_after(option: str, field: str) -> bool:
    return option in (field, field.rpartition(".")[2])


def _compare_options(config: Config, stored: StoredRun) -> list[Difference]:
    """The options that differ. Each counts as a change of the result until its effect is known."""
    new = conceal(get_own_options(config))
    old = conceal(stored.keywords)
    if config.function is not None:
        recorded = recorded_options.Options(old)
        old = dict(recorded_options.convert(recorded, config.function, stored.record).keywords)
    if not config.source:
        old = upgrade_signature(old, config)
    old = add_defaults(old, config.experiment, new)
    if not config.source:
        old = _flatten_signature(old)
        # A field that was set and no longer exists is a change.
        new = {name: None for name in old if name.startswith("execution.")} | _flatten_signature(
            new
        )
        if stored.fingerprint:  # It covers the evaluations and the stopping criterion.
            del new["evaluations"], new["stop"]

    # Release 0.4 has recorded its default clipping norm of 1, also without privacy.
    has_released_norm = config.experiment.privacy is None and old.get("clip_norm") == 1
    if has_released_norm and "total_epsilon" in old and new.get("clip_norm") is None:
        old = old | {"clip_norm": None}

    options = []
    for name, before, after in _pair_values(old, new, is_nested=bool(config.source)):
        is_same = before == after or _are_same_files(before, after)
        if not (is_same or _is_copy_of_options(before, after, config, stored)):
            description = _describe_option(config, name, before, after)
            options.append(
                Difference(name, Kind.RESULT, description, old=before, new=after, option=name)
            )
    return options


def _pair_values(
    old: Mapping[str, Any], new: Mapping[str, Any], *, is_nested: bool, prefix: str = ""
) -> Iterator[tuple[str, Any, Any]]:
    """The name and both values of each option. With `is_nested`, each field of a dataclass is an option."""
    for name in sorted(old.keys() & new.keys()):
        if is_nested and _have_same_keys(old[name], new[name]):
            yield from _pair_values(old[name], new[name], is_nested=True, prefix=f"{prefix}{name}.")
        else:
            yield prefix + name, old[name], new[name]


def _have_same_keys(old: Any, new: Any) -> bool:
    return isinstance(old, dict) and isinstance(new, dict) and old.keys() == new.keys()


def get_own_options(config: Config) -> dict[str, Any]:
    """The options of a config without the operational ones, which only set fields."""
    if config.function is None:
        return config.keywords
    parameters = read_signature(config.function).parameters
    own_options, _ = operational.split_keywords(config.keywords, parameters)
    return own_options


def _describe_option(config: Config, name: str, old: Any, new: Any) -> str:
    if config.source:
        flag = name.replace("_", "-")
        return _describe_values(f"--{flag}", old, new)
    if name != "parameters":
        return _describe_values(name, old, new)

    old_size, new_size = (str(x).rpartition(",")[0] for x in (old, new))
    if old_size != new_size:
        return f"the parameters were {old_size} arrays and are {new_size}"
    return (
        "the parameters have other shapes, dtypes or names; nn.remat renames a module unless it has a "
        "name="
    )


def _describe_values(label: str, old: Any, new: Any) -> str:
    """Names an old and a new value.

    >>> _describe_values("keep", {"newest": 2, "every": None}, {"newest": 2, "every": 10})
    'keep.every was None and is 10'
    """
    if _have_same_keys(old, new):
        names = [name for name in new if old[name] != new[name]]
        return ", ".join(_describe_values(f"{label}.{x}", old[x], new[x]) for x in names)
    return f"{label} was {old!r:.300} and is {new!r:.300}"


def _are_same_files(old: Any, new: Any) -> bool:
    """Whether two values of an option are two spellings of the same existing paths."""
    if isinstance(old, list) and isinstance(new, list):
        return len(old) == len(new) and all(map(_are_same_files, old, new, strict=True))
    if not (isinstance(old, str) and isinstance(new, str)):
        return False
    return old == new or (
        os.path.exists(old) and os.path.exists(new) and os.path.samefile(old, new)
    )


def _is_copy_of_options(old: Any, new: Any, config: Config, stored: StoredRun) -> bool:
    """Whether two values of an option name TOML files with the same content."""
    are_toml = all(isinstance(path, str) and path.endswith(".toml") for path in (old, new))
    if not are_toml or config.path is None or not os.path.isfile(new):
        return False

    # The old file may have been renamed or edited since, so its recorded checksum comes first.
    name = config_dependencies.BESIDE + os.path.relpath(old, config.path.resolve().parent)
    checksum = stored.record.get("modules", {}).get(name)
    if checksum:
        with open(new, "rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest() == checksum
    return os.path.isfile(old) and filecmp.cmp(old, new, shallow=False)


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
    new_fields: Mapping[str, Any], options: list[Difference], stored: StoredRun
) -> dict[str, Any]:
    """What is known of the fields of a run of release 0.4.0 or earlier, which recorded only options.

    An option that has the name and the value of a field now has also set that field then.
    """
    old_fields = {}
    for option in options:
        for name, value in new_fields.items():
            if _is_named_after(option.option, name) and option.new == value:
                old_fields[name] = option.old
    if "steps" in stored.record:
        old_fields["steps"] = stored.steps
    status = privacy_status.read(stored.folder).get(privacy_status.PRIVACY)
    if status:
        old_fields["privacy.epsilon"] = status["planned_epsilon"]
        old_fields["privacy.delta"] = status["delta"]
        old_fields["privacy.clip_norm"] = status["clip_norm"]
    return old_fields
