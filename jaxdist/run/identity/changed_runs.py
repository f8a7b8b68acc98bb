"""Compares fingerprints to decide whether an experiment still matches the run in a folder.

| what has changed                 | the run computes the same     | it computes something else          |
|----------------------------------|-------------------------------|-------------------------------------|
| the config, a module or a file   | the record takes the new code | refused                             |
| nothing that a record holds      | nothing to do                 | announced, recorded with its step   |
| only versions                    | nothing to do                 | the record takes the new fingerprint|

An experiment of `jd.train` has no config, so the second row applies. A sweep rejects a change in that row
too, because it compares runs with each other.
"""

import itertools
import math
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxdist.errors import Refused
from jaxdist.processes import barriers, coordinator
from jaxdist.run.checks.task import Checked, check_start
from jaxdist.run.config import config_file
from jaxdist.run.config.config_file import Config
from jaxdist.run.experiment import initializer, trainer_of
from jaxdist.run.identity import fingerprint
from jaxdist.run.identity.fingerprint import UNTRACED, Fingerprint
from jaxdist.run.identity.policies import LONGER, UPGRADED, allows, differences
from jaxdist.run.record import config_diff, extend_run, provenance, run_folder
from jaxdist.run.record.run_folder import CHANGES, FINGERPRINT, Record
from jaxdist.storage import retries
from jaxdist.storage.metric_records import stream_metrics

REPEATED_STEPS, MOST_REPEATED_STEPS = 20, 500
RESHARDED = "the initial parameters cannot be compared, because they are sharded differently now"


class Verdict(NamedTuple):
    """The result of comparing an experiment with the record of a run.

    Attributes:
      fingerprint: the fingerprint of the experiment; None if the record keeps its own.
      changed: the parts that the experiment computes differently from the run; empty if there are none.
      has_new_code: whether the config or its modules were edited, and compute the same.
      is_resharded: see `RESHARDED`.
    """

    fingerprint: Fingerprint | None = None
    changed: str = ""
    has_new_code: bool = False
    is_resharded: bool = False


def compare_in_all_processes(
    config: Config, folder: Path, record: Record, checked: Checked, *, has_begun: bool
) -> Verdict:
    """Runs `compare_with_record` in process 0, which alone has the record; all processes raise its error."""
    with barriers.refusing_together("fingerprint"):
        if not coordinator.is_first() or is_unchanged_restart(config, record):
            return Verdict()
        now = fingerprint.of(config, checked)
        return compare_with_record(config, folder, record, now, has_begun=has_begun)


def is_unchanged_restart(config: Config, record: Record) -> bool:
    """Whether a launcher has restarted the same code, which the first attempt has already compared."""
    is_recorded = FINGERPRINT in record and bool(config.source)
    return is_recorded and retries.is_restarted() and not _edits(config, record)


def fingerprint_of(config: Config) -> Fingerprint:
    """The fingerprint of a config whose task has not been checked yet."""
    made = config.experiment
    return fingerprint.of(config, check_start(made.task, trainer_of(made), seed=made.seed))


def compare_with_record(
    config: Config,
    folder: Path,
    record: Record,
    now: Fingerprint,
    *,
    has_begun: bool = True,
    is_swept: bool = False,
) -> Verdict:
    """Compares an experiment with the record of a run, which `checked_record` has accepted.

    Args:
      record: the record of the run; empty if the run is new.
      now: the fingerprint of the experiment.
      has_begun: whether the run has a checkpoint.
      is_swept: whether the run belongs to a sweep.

    Raises:
      Refused: see the table above.
    """
    edits, then = _edits(config, record), record.get(FINGERPRINT)
    if not isinstance(then, Mapping):  # The run is new, or an earlier release has recorded it.
        return Verdict(None if edits else now)
    is_same_text = config_diff.same_source(record["source"], config.source)
    if not has_begun and is_same_text:
        return Verdict(now, has_new_code=bool(edits))
    is_upgraded = then.get("versions") != now["versions"]
    # With fsdp the initial parameters are traced, and without it they are sampled.
    is_resharded = not is_upgraded and type(then.get("parameters")) is not type(now["parameters"])
    if is_resharded and (edits or is_swept):
        cure = (
            "keep the sharding of this sweep"
            if is_swept
            else "resume once with only one of the two changes"
        )
        edited = f", and the code has changed ({edits[0]})" if edits else ""
        raise Refused(f"{folder}: {RESHARDED}{edited}; {cure}, or choose another folder")
    parts = differences("fingerprint", then, now)
    parts = [x for x in parts if not (is_resharded and x == "parameters")]
    is_longer = extend_run.recorded_steps(record, config.keywords)
    of_steps = [x for x in parts if is_longer and allows("fingerprint", x, LONGER)]
    if edits and is_upgraded and config.experiment.joint is not None:
        # A site cannot repeat its losses alone. The shared folder compares its model and its optimizers.
        return Verdict(now, f"the versions and the code ({edits[0]})", has_new_code=True)
    if edits:
        _check_edits(config, folder, record, now, edits, is_swept=is_swept)
        parts = of_steps
    if is_upgraded:
        # Two versions may trace to different jaxprs. Without source code to compare, the constants are the
        # better evidence.
        is_same = (config.source and not is_longer) or then.get("constants") == now["constants"]
        parts = [] if is_same else [x for x in parts if x == "step"]
    parts = _repeatable(config, parts, now)
    if is_swept and not is_upgraded and (left := [x for x in parts if x not in of_steps]):
        raise Refused(_refusal(folder, fingerprint.described(left, then, now), is_swept=True))
    return Verdict(now, fingerprint.described(parts, then, now), bool(edits), is_resharded)


def renewed_fields(
    verdict: Verdict, config: Config, record: Record, *, begin: int, is_over: bool
) -> dict[str, Any]:
    """The fields of a record that change when its run resumes from step `begin`."""
    if verdict.fingerprint is None or (verdict.changed and is_over):
        return {}
    new: dict[str, Any] = {FINGERPRINT: verdict.fingerprint}
    if verdict.has_new_code:
        new |= config_file.record_fields(config)
    if verdict.changed:
        change = {"step": begin, "changed": verdict.changed}
        new[CHANGES] = [*run_folder.recorded_changes(record), change]
    return {name: value for name, value in new.items() if record.get(name) != value}


def may_predict_otherwise(verdict: Verdict, config: Config, record: Record) -> bool:
    """Whether a run's fingerprint is unchanged, but its `predict` or its metadata may have been edited."""
    is_edited = verdict.has_new_code or not config.source
    return is_edited and FINGERPRINT in record and not verdict.changed


def announcements(verdict: Verdict, *, begin: int, is_over: bool) -> Iterator[str]:
    """Tells the user what has changed, and what cannot be compared."""
    if why := (verdict.fingerprint or {}).get(UNTRACED):
        yield f"changes to the training step cannot be detected, because its fingerprint fails with {why}"
    if verdict.is_resharded:
        yield f"{RESHARDED}; the run keeps the weights of its checkpoint, also the frozen ones"
    if verdict.changed and is_over:
        yield (
            f"changed since this run was trained: {verdict.changed}. Its results date from before that; to "
            "train the changed experiment, choose another folder, or write more steps"
        )
    elif verdict.changed:
        yield f"changed after step {begin}, as recorded in {run_folder.RECORD}: {verdict.changed}"


def _edits(config: Config, record: Record) -> list[str]:
    now = {"source": config.source, "modules": config.modules}
    return provenance.edits(record, now) if record else []


def _check_edits(
    config: Config,
    folder: Path,
    record: Record,
    now: Fingerprint,
    edits: list[str],
    *,
    is_swept: bool,
) -> None:
    """Rejects edited code unless it computes what the run has computed."""
    then, steps = record[FINGERPRINT], record.get("steps")
    if type(steps) is int and config.experiment.steps < steps:
        raise Refused(
            f"--workdir {folder} holds a longer run, of {steps} steps: write {steps} steps or more, or "
            "choose another folder"
        )
    parts = differences("fingerprint", then, now)
    if parts and (earlier := extend_run.recorded_steps(record, config.keywords)):
        # A schedule may depend on the number of steps, which the edit has not changed.
        config = _read_again(config, steps=earlier)
        now = fingerprint_of(config) if jax.process_count() == 1 else now
        parts = differences("fingerprint", then, now)
    parts = _repeatable(config, parts, now)
    if "step" in then and "step" in now and not parts:
        return
    is_upgraded = then.get("versions") != now["versions"]
    has_same_numbers = then.get("numbers") == now["numbers"]
    if is_upgraded and has_same_numbers and all(allows("fingerprint", x, UPGRADED) for x in parts):
        # Another JAX traces the same step to other equations, with the same constants and results.
        is_alike = {*parts} <= {"step"} and then.get("constants") == now["constants"]
        if is_alike and not record.get("init_from") and _repeats_losses(config, folder):
            return
        raise Refused(
            f"--workdir {folder} holds a run of other versions or devices whose code has changed since then "
            f"({edits[0]}), and may compute something else now: repeat the command once with the earlier "
            f"code (see {run_folder.SOURCE} in that folder) and edit it then, or choose another folder"
        )
    what = fingerprint.described(parts, then, now) or "the training step cannot be compared"
    raise Refused(_refusal(folder, f"{what}; {edits[0]}", is_swept=is_swept))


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


def _read_again(config: Config, **keywords: Any) -> Config:
    """Reads the config with other options, except with several processes, where that could deadlock."""
    if config.path is None or jax.process_count() > 1:
        return config
    return config_file.read(
        str(config.path), config.arguments, keywords={**config.keywords, **keywords}
    )


def _repeatable(config: Config, parts: list[str], now: Fingerprint) -> list[str]:
    """Drops a difference in the initial parameters if they are unseeded, and so differ at every start."""
    if parts != ["parameters"] or jax.process_count() > 1:
        return parts
    again = fingerprint_of(_read_again(config))
    return [] if differences("fingerprint", now, again) == parts else parts


def _refusal(folder: Path, changed: str, *, is_swept: bool) -> str:
    cure = (
        "to add runs to that sweep, write only their values after --set; to train all from scratch, choose "
        "another folder"
        if is_swept
        else f"undo the change (the config was {run_folder.SOURCE} in that folder), or start a new run from "
        f"its checkpoint: --workdir NEW --init-from {folder}"
    )
    return f"{folder} holds a run whose experiment has changed since it was trained ({changed}): {cure}"
