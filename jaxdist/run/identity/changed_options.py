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
from jaxdist.run.config.stored_choices import read_choices
from jaxdist.run.experiment import trainer_of
from jaxdist.run.identity import fingerprint, fingerprinting
from jaxdist.run.identity.changed_computation import compare_fingerprints, trace_as_recorded
from jaxdist.run.identity.changed_settings import Settings
from jaxdist.run.identity.difference import Difference, Kind
from jaxdist.run.identity.field_classes import describe_fields
from jaxdist.run.identity.fingerprint import Fingerprint
from jaxdist.storage.stored_run import StoredRun
from jaxdist.utils.policies import UNSEEDED, allows
from jaxdist.utils.result_warnings import ignore_warnings

# The name of the variant that belongs to no option.
UNCHANGED = "the present options"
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

    # What has no seed differs in every variant.
    names = {part.name for part in parts}
    has_other_start = "parameters" in names or ("initial_state" in names and "step" not in names)
    has_other_data = bool(names & fingerprint.DATA_PARTS)
    if has_other_start or (has_other_data and plan):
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
        str(config.path),
        words,
        keywords=keywords,
        choices=read_choices(folder),
        workers=config.experiment.workers,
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
    """Says which option has caused each difference.

    Args:
      new: the fingerprint of the experiment, if it were executed as the run was.

    Attributes:
      unseeded: the names of the parts that differ at every start.
    """

    def __init__(
        self,
        config: Config,
        settings: Settings,
        variants: Mapping[str, Variant],
        *,
        new: Fingerprint,
    ) -> None:
        self._config = config
        self._settings = settings
        self._variants = variants
        self._new = new

        self.unseeded = self._find_effects(UNCHANGED) if UNCHANGED in variants else set()
        # The names of the fields and parts that each option changes.
        self._effects = {
            name: self._find_effects(name) - self.unseeded for name in variants.keys() - {UNCHANGED}
        }

    def _find_effects(self, name: str) -> set[str]:
        variant = self._variants[name]
        fields = describe_fields(self._config.experiment)
        effects = {field for field, value in fields.items() if variant.fields.get(field) != value}
        if variant.fingerprint:
            parts = compare_fingerprints(variant.fingerprint, self._new, self._config)
            effects |= {part.name for part in parts}
        return effects

    def list_options(self, difference: Difference) -> list[str]:
        """The options that are known to cause a difference."""
        return [name for name, effects in self._effects.items() if difference.name in effects]

    def is_replaced_by_checkpoint(self, part: Difference) -> bool:
        """Whether a part has initial values without a seed."""
        return part.name in self.unseeded and allows("fingerprint", part.name, UNSEEDED)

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
                classified.append(option._replace(description=description))
        return classified
