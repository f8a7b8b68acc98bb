"""Fixes the memory from which the sizes in a run's step follow, so that a resumed run keeps them."""

import dataclasses
from pathlib import Path

from jaxdist.processes import barriers, coordinator
from jaxdist.run.config.config_file import Config
from jaxdist.run.experiment import make_experiment_mesh
from jaxdist.run.record import run_folder
from jaxdist.storage.stored_run import StoredRun
from jaxdist.type_aliases import Resume
from jaxdist.utils.arguments import is_count
from jaxdist.utils.result_warnings import ignore_warnings

FIELD = "execution.memory_bytes"


def fill_in_memory(config: Config, folder: Path, resume: Resume) -> Config:
    """Replaces `memory_bytes=None` by the recorded number, or by that of the devices if they have less.

    All processes call this, and get the number of the first.
    """
    experiment = config.experiment
    with ignore_warnings():  # The run's own trainer issues them.
        mesh = make_experiment_mesh(experiment)
    size = experiment.execution.choose_memory_bytes(mesh, experiment.workers)
    if size is None or experiment.execution.memory_bytes is not None:
        return config

    with barriers.share_refusal("check"):
        if coordinator.is_first() and resume != "overwrite":
            stored = StoredRun(folder, run_folder.read_existing_record(folder))
            if is_count(stored.fields.get(FIELD)):
                size = min(size, stored.fields[FIELD])
    size = coordinator.broadcast_json("memory", size)
    execution = experiment.execution._replace(memory_bytes=size)
    return config._replace(experiment=dataclasses.replace(experiment, execution=execution))
