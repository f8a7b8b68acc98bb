"""Sends metrics to MLflow, with the package mlflow or mlflow-skinny."""

import contextlib
import re
import time
from collections.abc import Iterator, Mapping
from typing import Any

from jaxdist.run.writers.base import (
    Open,
    Run,
    Writer,
    check_installed,
    in_batches,
    load_writer_state,
    store_writer_state,
)
from jaxdist.type_aliases import MetricsRecord

NAME = "mlflow"
MOST_METRICS, MOST_PARAMS = 1000, 100  # limits of MLflow for one request
MOST_LETTERS = 6000  # limit of MLflow for a parameter's value


def mlflow(
    *,
    experiment: str = "jaxdist",
    tracking_uri: str | None = None,
    run_name: str | None = None,
    tags: Mapping[str, str] | None = None,
) -> Open:
    """Sends every metrics record to MLflow.

    The id of the MLflow run is stored in the run's folder. When the run resumes, the writer asks MLflow for
    its newest step, and sends the missing records from metrics.jsonl. If the experiment or the MLflow run was
    deleted, a message says how to restore it, and the run continues without this writer.

    Args:
      experiment: the name of the MLflow experiment; created if missing.
      tracking_uri: the URI of the server. None means `MLFLOW_TRACKING_URI`, or MLflow's default.
      run_name: the name of the MLflow run. None means the name of the run's folder.
      tags: the tags of the MLflow run.

    Raises:
      Refused: mlflow is not installed.
    """
    check_installed("mlflow", extra="mlflow")
    return lambda run: _written(run, experiment, tracking_uri, run_name, dict(tags or {}))


@contextlib.contextmanager
def _written(
    run: Run, experiment: str, uri: str | None, run_name: str | None, tags: dict[str, str]
) -> Iterator[Writer]:
    from mlflow import MlflowClient
    from mlflow.entities import Metric, Param

    client = MlflowClient(tracking_uri=uri)
    ours = load_writer_state(run.folder, NAME).get("id")
    if ours is None:
        ours = _begun(client, experiment, run_name or run.folder.name, tags)
        params = [
            Param(_name(key), str(value)[:MOST_LETTERS]) for key, value in run.keywords.items()
        ]
        for start in range(0, len(params), MOST_PARAMS):
            client.log_batch(ours, params=params[start : start + MOST_PARAMS])
        store_writer_state(run.folder, NAME, {"id": ours})
    else:
        _check_active(client.get_run(ours).info, f"run {ours}", f"runs restore --run-id {ours}")
        client.update_run(ours, status="RUNNING")
    # `send` sorts the loss to the end of each record, so a step with a loss was sent completely.
    newest = max((metric.step for metric in client.get_metric_history(ours, "loss")), default=0)

    def send(lines: list[tuple[int, MetricsRecord]]) -> None:
        moment = int(time.time() * 1000)
        metrics = []
        for step, line in lines:
            if len(metrics) + len(line) > MOST_METRICS:
                client.log_batch(ours, metrics=metrics)
                metrics = []
            names = sorted(line, key=lambda name: name == "loss")
            metrics += [Metric(_name(name), line[name], moment, step) for name in names]
        client.log_batch(ours, metrics=metrics)

    ended = "FAILED"
    try:
        with in_batches(run, send, after=newest) as writer:
            yield writer
        ended = "FINISHED"
    finally:
        client.set_terminated(ours, status=ended)


def _begun(client: Any, experiment: str, name: str, tags: dict[str, str]) -> str:
    known = client.get_experiment_by_name(experiment)
    if known:
        command = f"experiments restore --experiment-id {known.experiment_id}"
        _check_active(known, f"experiment {experiment!r}", command)
    number = known.experiment_id if known else client.create_experiment(experiment)
    return client.create_run(number, run_name=name, tags=tags).info.run_id


def _check_active(entity: Any, name: str, command: str) -> None:
    """Raises an error if an experiment or a run was deleted: MLflow still finds it, and keeps its name."""
    if entity.lifecycle_stage != "active":
        raise RuntimeError(f"the MLflow {name} was deleted; to restore it: mlflow {command}")


def _name(name: str) -> str:
    """Replaces characters that MLflow does not allow in names.

    >>> _name("test/f1@5"), _name("test/worst_accuracy")
    ('test/f1_5', 'test/worst_accuracy')
    """
    return re.sub(r"[^\w\-. /]", "_", name)
