"""Keeps the metrics of a saved step on disk while they wait for its evaluation."""

import json
from pathlib import Path

from jaxdist.storage import appended_files, paths
from jaxdist.storage.metric_records import METRICS, parse_record
from jaxdist.storage.stored_run import StoredRun
from jaxdist.type_aliases import MetricsRecord

HELD = f"{METRICS}.held"


def store_held_record(folder: Path, step: int, record: MetricsRecord) -> None:
    """Writes the record that metrics.jsonl gets after the evaluation."""
    with paths.explain_os_errors(folder, HELD):
        paths.replace(folder / HELD, json.dumps({"step": step, **record}))


def remove_held_record(folder: Path) -> None:
    """Removes that record, once metrics.jsonl has it."""
    paths.unlink(folder / HELD, missing_ok=True)


def recover_held_record(folder: Path, step: int) -> None:
    """Appends the record of the restored step, if the run was killed during its evaluation."""
    if not paths.exists(folder / HELD):
        return
    text = paths.read(folder / HELD)
    record = parse_record(text)
    if record and record["step"] == step and StoredRun(folder, {}).logged_step < step:
        appended_files.merge(folder / METRICS)
        content = paths.read(folder / METRICS) if paths.exists(folder / METRICS) else b""
        whole_lines, newline, _ = content.rpartition(b"\n")
        paths.replace(folder / METRICS, whole_lines + newline + text + b"\n")
    remove_held_record(folder)
