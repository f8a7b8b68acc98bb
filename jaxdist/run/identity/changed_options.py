"""Finds out what each changed option does, by reading the config again with its old value.

An option is judged by its own effect, whatever it is called and whichever other options have changed. One
without a visible effect is not harmless, because a fingerprint does not see everything.
"""

import copy
import dataclasses
import functools
import operator
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from jaxdist.processes import coordinator
from jaxdist.run.batch_loading import close_loaders
from jaxdist.run.checks.task import check_start
from jaxdist.run.config import config_file
from jaxdist.run.config.config_file import Config
from jaxdist.run.config.repeated_flags import Flag, split_flags
from jaxdist.run.experiment import trainer_of
from jaxdist.run.identity import fingerprint, fingerprinting
from jaxdist.run.identity.changed_computation import compare_fingerprints, trace_as_recorded
from jaxdist.run.identity.changed_settings import Settings
from jaxdist.run.identity.difference import Difference, Kind, Origin
from jaxdist.run.identity.field_classes import describe_fields
from jaxdist.run.identity.fingerprint import Fingerprint
from jaxdist.storage.stored_run import StoredRun
from jaxdist.utils.policies import LONGER, UNSEEDED, allows
from jaxdist.utils.result_warnings import ignore_warnings

# The names of two variants that belong to no single option.
UNCHANGED = "the present options"
ALL_OLD = "the recorded options"
# An option that is named after one of these fields may change the computation too, as a larger batch would.
FIELDS_WITH_SIDE_EFFECTS = ("execution.accumulate",)


class Variant(NamedTuple):
    """The fields and the fingerprint of the config with other options."""

    fields: dict[str, Any]
    fingerprint: Fingerprint


def plan_variants(settings: Settings, parts: Sequence[Difference]) -> dict[str, dict[str, Any]]:
    """The options with which the config has to be read again, by the name of each variant."""
    options = list(settings.open_options)
    if parts:
        options += [x for x in settings.differences if x.name in FIELDS_WITH_SIDE_EFFECTS]
    plan = {x.option: {x.option: x.old} for x in options if x.option}

    old_values = {x.option: x.old for x in (*options, *settings.differences) if x.option}
    if parts and settings.edits and old_values:
        plan[ALL_OLD] = old_values

    # What has no seed differs in every variant.
    names = {part.name for part in parts}
    has_other_start = "parameters" in names or ("initial_state" in names and "step" not in names)
    has_other_data = bool(names & fingerprint.DATA_PARTS)
    if has_other_start or (has_other_data and (plan or settings.edits)):
        plan[UNCHANGED] = {}
    return plan


def read_variants(
    config: Config, stored: StoredRun, settings: Settings, parts: Sequence[Difference]
) -> dict[str, Variant]:
    """Reads the variants that the first process needs. All take part, because a config may communicate.

    A variant is missing if it cannot be built any more, for example because its data have moved.
    """
    plan = plan_variants(settings, parts)
    if config.path is None:
        plan = {name: options for name, options in plan.items() if not options}
    request = [plan, [part.name for part in parts], config_file.get_arguments(stored.record)]
    plan, names, old_words = coordinator.broadcast_json("variants", request)

    variants = {}
    for name, options in plan.items():
        try:
            with ignore_warnings():
                other = _read_again(config, stored.folder, options, old_words)
                digests: Fingerprint = _make_fingerprint(other, settings, names) if names else {}
        except Exception:  # The user has not asked for these options, so their errors do not count.
            continue
        variants[name] = Variant(describe_fields(other.experiment), digests)
    return variants


def _read_again(
    config: Config, folder: Path, options: Mapping[str, Any], old_words: Sequence[str]
) -> Config:
    """Reads a config with the old values of some options. Their old flags give these values their types."""
    if config.path is None:
        return config
    keywords = copy.deepcopy(config.keywords)
    for name, value in options.items():
        *owners, attribute = name.split(".")
        functools.reduce(operator.getitem, owners, keywords)[attribute] = value

    def is_replaced(flag: Flag) -> bool:
        return flag.name in options or flag.name.replace("no_", "", 1) in options

    flags = [flag for flag in split_flags(config.arguments) if not is_replaced(flag)]
    flags += filter(is_replaced, split_flags(old_words))
    words = [word for flag in flags for word in flag.words]
    other = config_file.read(
        str(config.path), words, keywords=keywords, data_version=config.data_version
    )
    other = config_file.with_inputs_of(other, folder)

    privacy = other.experiment.privacy
    if privacy and config.experiment.privacy:  # The run has filled in the default.
        privacy = dataclasses.replace(privacy, clip_norm=config.experiment.privacy.clip_norm)
        return other._replace(experiment=dataclasses.replace(other.experiment, privacy=privacy))
    return other


def _make_fingerprint(config: Config, settings: Settings, parts: Sequence[str]) -> Fingerprint:
    experiment = config.experiment
    with close_loaders(experiment.task.stream):
        checked = check_start(
            experiment.task,
            trainer_of(experiment),
            seed=experiment.seed,
            needs_values="parameters" in parts,
        )
    if not coordinator.is_first():
        return {}
    digests = fingerprinting.make_fingerprint(config, checked)
    return digests | trace_as_recorded(config, checked, settings.differences)


class Causes:
    """Says which option or edit has caused each difference.

    Args:
      old: the fingerprint of the run.
      new: that of the experiment, if it were executed as the run was.
    """

    def __init__(
        self,
        config: Config,
        settings: Settings,
        variants: Mapping[str, Variant],
        *,
        old: Fingerprint,
        new: Fingerprint,
    ) -> None:
        self._config = config
        self._settings = settings
        self._variants = variants
        self._old = old
        self._new = new

        self._unseeded = self._find_effects(UNCHANGED) if UNCHANGED in variants else set()
        # The names of the fields and parts that each option changes.
        self._effects = {
            name: self._find_effects(name) - self._unseeded
            for name in variants.keys() - {UNCHANGED, ALL_OLD}
        }

    def _find_effects(self, name: str) -> set[str]:
        variant = self._variants[name]
        fields = describe_fields(self._config.experiment)
        effects = {field for field, value in fields.items() if variant.fields.get(field) != value}
        if variant.fingerprint:
            effects |= self._list_parts(variant.fingerprint, self._new)
        return effects

    def _list_parts(self, first: Fingerprint, second: Fingerprint) -> set[str]:
        return {part.name for part in compare_fingerprints(first, second, self._config)}

    def list_options(self, difference: Difference) -> list[str]:
        """The options that are known to cause a difference."""
        return [name for name, effects in self._effects.items() if difference.name in effects]

    def attribute_field(self, field: Difference) -> Difference:
        """Gives a field its origin."""
        if self.list_options(field) or self._settings.edits or self._has_unknown_effects():
            return field._replace(origin=Origin.DECLARED)
        return field

    def attribute_part(self, part: Difference) -> Difference | None:
        """Gives a part its origin; None for initial values without a seed, which a checkpoint replaces."""
        if part.name in self._unseeded:
            return None if allows("fingerprint", part.name, UNSEEDED) else part
        if self._follows_length(part):
            return part._replace(kind=Kind.SCHEDULE)
        if self.list_options(part) or self._is_edited(part) or self._has_unknown_effects():
            return part._replace(origin=Origin.DECLARED)
        return part

    def _follows_length(self, part: Difference) -> bool:
        has_other_length = any(x.kind is Kind.LENGTH for x in self._settings.differences)
        if not has_other_length or not allows("fingerprint", part.name, LONGER):
            return False
        if self._old.get("period", self._new.get("period")) != self._new.get("period"):
            return False
        if any("steps" not in self._effects[option] for option in self.list_options(part)):
            return False
        # Without that variant, the length itself was edited.
        return ALL_OLD not in self._variants or not self._is_edited(part)

    def _is_edited(self, part: Difference) -> bool:
        if ALL_OLD in self._variants:
            return part.name in self._list_parts(self._old, self._variants[ALL_OLD].fingerprint)
        return bool(self._settings.edits)

    def _has_unknown_effects(self) -> bool:
        return any(x.option not in self._effects for x in self._settings.open_options)

    def classify_options(self, differences: Sequence[Difference]) -> list[Difference]:
        """Gives each option that sets no field of its name the kind of its gravest effect."""
        classified = []
        for option in self._settings.open_options:
            effects = [x for x in differences if option.option in self.list_options(x)]
            if effects:
                gravest = max(effects, key=lambda x: (x.changes_result, x.kind.value))
                kind = gravest.kind if gravest.changes_result else Kind.EXECUTION
                classified.append(option._replace(kind=kind))
            else:
                description = f"{option.description}, with an effect that jaxdist cannot see"
                classified.append(option._replace(kind=Kind.ADJUSTABLE, description=description))
        return classified
