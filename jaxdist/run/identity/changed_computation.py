"""Finds the parts of a fingerprint that differ because an experiment computes something else.

Digests also differ for other reasons: gradient accumulation, activation checkpointing, other metrics, another
sharding, initial values without a seed, and other versions of the libraries. This module rules those out.
"""

import dataclasses
import itertools
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxdist.jaxprs import digests
from jaxdist.run.checks.task import Checked, check_start
from jaxdist.run.config import config_file
from jaxdist.run.config.config_file import Config
from jaxdist.run.experiment import initializer, trainer_of
from jaxdist.run.identity import fingerprint
from jaxdist.run.identity.changed_settings import Change
from jaxdist.run.identity.field_classes import EXECUTION, LENGTH
from jaxdist.run.identity.fingerprint import (
    DEFAULT_REMAT,
    HYPERPARAMETERS,
    NAMED_ARRAYS,
    WITHOUT_METRICS,
    Fingerprint,
)
from jaxdist.run.record.run_folder import FINGERPRINT, Record
from jaxdist.storage.metric_records import stream_metrics
from jaxdist.utils.policies import LONGER, UNSEEDED, UPGRADED, allows, differences
from jaxdist.utils.result_warnings import ignore_warnings

REPEATED_STEPS, MOST_REPEATED_STEPS = 20, 500
# These fields of `Execution` are not part of the digest of a step.
UNTRACED_FIELDS = "fsdp", "sharding", "spread_examples", "compiler_options"


class Comparison(NamedTuple):
    """How the fingerprint of an experiment relates to that of a run.

    Attributes:
      old: the fingerprint of the run.
      new: that of the experiment, if it were executed as the run was.
      parts: the names of the parts that differ.
      is_upgraded: whether the versions differ, which may be why some parts do.
      is_resharded: whether the initial parameters cannot be compared.
      has_other_remat: whether activation checkpointing has changed.
      has_other_metrics: whether the step differs only in the metrics that its loss reports.
    """

    old: Mapping[str, Any]
    new: Fingerprint
    parts: list[str]
    is_upgraded: bool
    is_resharded: bool
    has_other_remat: bool
    has_other_metrics: bool

    def describe(self, parts: list[str]) -> str:
        """Names some parts, with the numbers that differ."""
        return fingerprint.described(parts, self.old, self.new)


def check_config(config: Config) -> Checked:
    """Checks the task of a config, which its fingerprint needs."""
    experiment = config.experiment
    return check_start(experiment.task, trainer_of(experiment), seed=experiment.seed)


def compare_fingerprints(
    config: Config,
    folder: Path,
    record: Record,
    checked: Checked,
    new: Fingerprint,
    changes: list[Change],
) -> Comparison:
    """Compares the fingerprint `new` of a config with the one in a record."""
    old = _add_recorded_rate(record[FINGERPRINT], new, config, folder)
    if old.get("step") != new.get("step"):
        new = new | _trace_with_old_execution(config, checked, changes)
    parts = differences("fingerprint", old, new)

    is_upgraded = old.get("versions") != new["versions"]
    # With fsdp the initial parameters are traced, and without it they are sampled.
    is_resharded = type(old.get("parameters")) is not type(new["parameters"])
    if is_resharded and "parameters" in parts:
        parts.remove("parameters")
    has_other_remat = "forward" in old and old.get("remat") != new.get("remat")
    has_new_default = bool(new.get(DEFAULT_REMAT)) and DEFAULT_REMAT not in old
    is_same_forward = "forward" in old and old["forward"] == new.get("forward")
    # Names change only the order in which a gradient keeps its arrays.
    has_new_names = bool(new.get(NAMED_ARRAYS)) and NAMED_ARRAYS not in old
    if (
        (has_other_remat or has_new_default or has_new_names)
        and is_same_forward
        and "step" in parts
    ):
        parts.remove("step")
    if has_new_default and not old.get("remat"):  # The user has changed nothing.
        has_other_remat = False
    is_same_training = WITHOUT_METRICS in old and old[WITHOUT_METRICS] == new.get(WITHOUT_METRICS)
    # A stopping criterion may read the metrics.
    has_other_metrics = "step" in parts and is_same_training and config.stop is None
    if has_other_metrics:
        parts.remove("step")
    if parts and all(allows("fingerprint", part, UNSEEDED) for part in parts):
        parts = _drop_unseeded(config, parts, new)
    return Comparison(
        old, new, parts, is_upgraded, is_resharded, has_other_remat, has_other_metrics
    )


def find_parts_of_length(
    config: Config,
    folder: Path,
    record: Record,
    comparison: Comparison,
    changes: list[Change],
    *,
    is_edited: bool,
) -> list[str]:
    """The differing parts that a new number of steps explains, because a schedule may depend on it."""
    lengths = [change for change in changes if change.field_class is LENGTH]
    parts = [part for part in comparison.parts if allows("fingerprint", part, LONGER)]
    if not lengths or not parts:
        return []
    old_options = {x.option: x.old for x in changes if x.option and x.field_class in (LENGTH, None)}
    if not is_edited or not old_options or comparison.is_upgraded:
        return parts
    if jax.process_count() > 1:  # Reading a config in one process alone could deadlock.
        return []
    # The edited config with its old options shows what the edit has done.
    with ignore_warnings():
        config = _read_again(config, **old_options)
        checked = check_config(config)
        new = fingerprint.of(config, checked)
    edited = compare_fingerprints(config, folder, record, checked, new, changes).parts
    return [part for part in parts if part not in edited]


def is_same_after_upgrade(
    config: Config, folder: Path, record: Record, comparison: Comparison
) -> bool:
    """Whether another JAX has traced the same step to other equations, with the same results."""
    has_same_constants = comparison.old.get("constants") == comparison.new["constants"]
    is_alike = has_same_constants and {*comparison.parts} <= {"step", "initial_state"}
    return is_alike and not record.get("init_from") and _repeats_losses(config, folder)


def split_parts_after_upgrade(
    comparison: Comparison, *, trusts_step: bool
) -> tuple[list[str], list[str]]:
    """The parts that have changed despite an upgrade, and those for which the upgrade may be the cause.

    Two versions may trace to different jaxprs, so the constants of a step are the better evidence.
    `trusts_step` means that the code and the length are known to be the same.
    """
    old, new = comparison.old, comparison.new
    changed = [part for part in comparison.parts if part == HYPERPARAMETERS]
    doubtful = []
    if old.get("versions", {}).get("format") == digests.FORMAT:
        doubtful = [part for part in comparison.parts if not allows("fingerprint", part, UPGRADED)]
        doubtful = [part for part in doubtful if part not in changed]
    if "step" in comparison.parts and not trusts_step and old.get("constants") != new["constants"]:
        old_numbers = set(old.get("numbers", ()))
        new_numbers = set(new["numbers"])
        if old_numbers - new_numbers and new_numbers - old_numbers:
            changed.append("step")
        else:
            doubtful.append("step")
    return changed, doubtful


def _add_recorded_rate(
    old: Mapping[str, Any], new: Fingerprint, config: Config, folder: Path
) -> Mapping[str, Any]:
    """Takes an injected learning rate from the metrics, because release 0.4.0 has it nowhere else."""
    rates = [path for path in new.get(HYPERPARAMETERS, ()) if path.endswith("/learning_rate")]
    if HYPERPARAMETERS in old or len(rates) != 1 or "learning_rate" in config.experiment.schedules:
        return old
    rate = next(iter(stream_metrics(folder)), {}).get("learning_rate")
    if rate is None or math.isclose(rate, new[HYPERPARAMETERS][rates[0]], rel_tol=1e-2):
        return old
    return {**old, HYPERPARAMETERS: new[HYPERPARAMETERS] | {rates[0]: rate}}


def _trace_with_old_execution(
    config: Config, checked: Checked, changes: list[Change]
) -> Fingerprint:
    """The digests of the step with the recorded numbers and switches of `Execution`; empty if none differ."""
    execution = config.experiment.execution
    old_values = {}
    for change in changes:
        owner, _, name = change.field.partition(".")
        is_scalar = isinstance(change.old, int | None)
        is_traced = owner == "execution" and name not in UNTRACED_FIELDS
        if change.field_class is EXECUTION and is_traced and is_scalar:
            old_values[name] = change.old
    if not old_values:
        return {}
    with ignore_warnings():
        experiment = dataclasses.replace(
            config.experiment, execution=execution._replace(**old_values)
        )
        trainer = trainer_of(experiment, mesh=checked.trainer.mesh)
        return fingerprint.trace_step(experiment, checked._replace(trainer=trainer))


def _drop_unseeded(config: Config, parts: list[str], new: Fingerprint) -> list[str]:
    """Leaves out the initial values that have no seed, and so differ at every start."""
    if jax.process_count() > 1:
        return parts
    with ignore_warnings():
        config = _read_again(config)
        unseeded = differences("fingerprint", new, fingerprint.of(config, check_config(config)))
    return [part for part in parts if part not in unseeded]


def _read_again(config: Config, **keywords: Any) -> Config:
    """Reads the config again, with some other options."""
    if config.path is None:
        return config
    return config_file.read(
        str(config.path),
        config.arguments,
        keywords={**config.keywords, **keywords},
        data_version=config.data_version,
    )


def _repeats_losses(config: Config, folder: Path) -> bool:
    """Whether the first two periods of an experiment reproduce the recorded losses of a run."""
    experiment, count = config.experiment, REPEATED_STEPS
    if synchronization := experiment.algorithm.synchronization:
        count = min(count + 2 * synchronization.period, MOST_REPEATED_STEPS)
    lines = itertools.takewhile(lambda line: line["step"] <= count, stream_metrics(folder))
    losses = {line["step"]: line.get("loss", math.nan) for line in lines}
    if not losses or jax.process_count() > 1:
        return False
    trainer = trainer_of(experiment)
    state = trainer.init(initializer(experiment))
    for step in range(max(losses)):
        state, metrics = trainer.step(state, experiment.task.stream.batch(step))
        each, active = jax.device_get((metrics["workers"]["loss"], metrics.get("active", True)))
        loss = float(np.mean(each, dtype=np.float64, where=active)) if np.any(active) else None
        if loss is not None and not math.isclose(loss, losses.get(step + 1, loss), rel_tol=1e-4):
            return False
    return True
