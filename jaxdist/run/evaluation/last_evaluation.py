"""Completes the metrics of a step that was saved after its evaluation had failed or was broken off."""

import json
import math
from collections import deque
from collections.abc import Mapping
from pathlib import Path

import jax

from jaxdist.run.experiment import Experiment
from jaxdist.storage import appended_files, paths
from jaxdist.storage.metric_records import DISTANCE, METRICS, stream_metrics


def lacks_last_evaluation(experiment: Experiment, folder: Path) -> bool:
    """Whether a run in one process has recorded its last step without an evaluation."""
    if jax.process_count() > 1 or experiment.joint is not None:
        return False
    return lacks_evaluation(folder, experiment.steps)


def lacks_evaluation(folder: Path, step: int) -> bool:
    """Whether the last record of a run is that of a step, and has no evaluation."""
    last = next(iter(deque(stream_metrics(folder), maxlen=1)), {})
    return last.get("step") == step and DISTANCE not in last


def add_to_last_record(folder: Path, metrics: Mapping[str, float]) -> None:
    """Adds the finite ones of some metrics to the last record of a run."""
    appended_files.merge(folder / METRICS)
    earlier, newline, last = paths.read(folder / METRICS).rstrip().rpartition(b"\n")
    record = json.loads(last) | {name: x for name, x in metrics.items() if math.isfinite(x)}
    paths.replace(folder / METRICS, earlier + newline + json.dumps(record).encode() + b"\n")
