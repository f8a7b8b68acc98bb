"""Gives an experiment the files and the held-out examples that the run in a folder has recorded."""

import dataclasses
from pathlib import Path

from jaxdist.run.experiment import Experiment
from jaxdist.storage import paths, run_files
from jaxdist.storage.stored_run import StoredRun
from jaxdist.type_aliases import Resume
from jaxdist.utils.data_choices import Choices


def holds_run(folder: Path, resume: Resume = "auto") -> bool:
    """Whether a folder has a run that is not being replaced."""
    if resume == "overwrite" or not paths.exists(folder / run_files.RECORD):
        return False
    return not StoredRun.read(folder).record.get(run_files.OVERWRITTEN)


def read_choices(folder: Path, resume: Resume = "auto") -> Choices:
    """The choices of the run in a folder; empty unless it continues from a checkpoint."""
    if not holds_run(folder, resume):
        return {}
    stored = StoredRun.read(folder)
    return stored.data_choices if stored.data_choices and stored.saved_step is not None else {}


def apply_choices(experiment: Experiment, choices: Choices) -> Experiment:
    """The experiment with these choices. Its files are read again only if today's choices differ.

    A site that has none yet takes those of the run that it continues.
    """
    if not choices and experiment.joint and experiment.joint.continue_from:
        choices = read_choices(paths.folder(experiment.joint.continue_from))
    task = experiment.task
    if task.for_stored_run is None or not choices:
        return experiment
    task = task.for_stored_run(task, choices)
    return experiment if task is experiment.task else dataclasses.replace(experiment, task=task)
