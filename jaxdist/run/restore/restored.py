"""Restores a run for evaluation and export: its experiment, and the state of a checkpoint."""

from pathlib import Path
from typing import Any, NamedTuple

from jaxdist.algorithms.base import State
from jaxdist.checkpoint import step_folders
from jaxdist.errors import Refused
from jaxdist.execution.trainer import Trainer
from jaxdist.processes import coordinator
from jaxdist.run import experiment
from jaxdist.run.config.config_file import Config
from jaxdist.run.experiment import Experiment, initializer
from jaxdist.run.identity.seen_test_data import drop_evaluations, reads_other_data
from jaxdist.run.record import provenance
from jaxdist.run.restore import role_migration
from jaxdist.run.state import saved_state
from jaxdist.run.state.best_checkpoint import apply_late_evaluation
from jaxdist.storage.metric_records import may_be_evaluated, metric_names, stream_metrics
from jaxdist.storage.run_files import HAS_ALL_STEPS, UNTESTABLE
from jaxdist.storage.stored_run import StoredRun
from jaxdist.type_aliases import Log


class RestoredRun(NamedTuple):
    """A run, restored from a checkpoint.

    Attributes:
      experiment: made by the run's config.
      trainer: a trainer for the experiment, on the available devices. Its programs read the checkpoint's
        model.
      state: the restored state.
      step: the step of the checkpoint.
      has_other_base: whether the config now loads other weights than those with which the run has begun.
    """

    experiment: Experiment
    trainer: Trainer
    state: State
    step: int
    has_other_base: bool


def restore(folder: Path, recorded: Config, *, step: int | None = None, log: Log) -> RestoredRun:
    """Reads a checkpoint of a run; writes nothing.

    Args:
      folder: the run's folder.
      recorded: the result of `config_file.read_recorded`.
      step: the step of the checkpoint. None means the newest intact one.
      log: gets a message about each damaged checkpoint.

    Raises:
      Refused: the checkpoint does not exist.
    """
    if not step_folders.steps(folder / saved_state.CHECKPOINTS):
        raise Refused(f"{folder} has no checkpoint yet; run jaxdist train first")
    fitted = experiment.fit_to_devices(recorded.experiment)
    trainer = experiment.trainer_of(fitted)
    like = trainer.abstract_state(initializer(fitted))
    restored = role_migration.read(folder, trainer, like, step=step)
    assert restored is not None, "the checkpoints were removed while they were read"
    for line in restored.refused:
        log(line)
    if restored.extra.get(HAS_ALL_STEPS):
        trainer = experiment.include_open_round(trainer)
    record = StoredRun.read(folder).record
    if record.get(UNTESTABLE):
        fitted = drop_evaluations(fitted)
    has_other_base = provenance.has_other_weights(record.get("modules", {}), recorded.modules)
    return RestoredRun(fitted, trainer, restored.state, restored.step, has_other_base)


def describe_other_data(folder: Path, recorded: Config, *, or_tests: bool = False) -> str:
    """Says that a run's config no longer gives the data on which it was trained; empty if it does."""
    stored = StoredRun.read(folder)
    has_other_data = reads_other_data(
        experiment.fit_to_devices(recorded.experiment), stored, or_tests=or_tests
    )
    if not coordinator.broadcast_json("other data", has_other_data):
        return ""
    data = "training or test data" if or_tests else "training data"
    return (
        f"the {data} differ from those of the run, because its files or their reading have changed"
    )


def read_recorded_evaluation(folder: Path, step: int | None = None) -> dict[str, Any]:
    """The recorded evaluation of a step, or else the last one that was saved; empty if there is none."""
    stored = StoredRun.read(folder)
    records = stream_metrics(folder, wanted=may_be_evaluated)
    if stored.record.get(UNTESTABLE):
        records = (x for x in records if metric_names([x]))
    if step is not None:
        record = next((x for x in records if x["step"] == step), None)
        return {} if record is None else apply_late_evaluation(stored, step, record)
    saved_step = step_folders.latest(folder / saved_state.CHECKPOINTS) or 0
    saved_records = (x for x in records if x["step"] <= saved_step)
    return max(saved_records, key=lambda x: x["step"], default={})
