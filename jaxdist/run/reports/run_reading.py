"""Finds the folders of the runs that a user has named, and reads them for a report."""

import os
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any

from jaxdist.errors import Refused
from jaxdist.run.record.run_folder import RECORD
from jaxdist.run.reports import network_time
from jaxdist.run.reports.comparison import Run, is_reportable, make_run
from jaxdist.run.reports.network_time import Link
from jaxdist.run.reports.sample import read_sample
from jaxdist.run.reports.tail_metrics import distinct
from jaxdist.storage import paths
from jaxdist.storage.metric_records import METRICS, Target
from jaxdist.storage.stored_run import StoredRun
from jaxdist.type_aliases import Log


def list_paths(sources: Iterable[Any]) -> list[Path]:
    """Converts paths, URLs, results of `jd.train` and `jd.sweep`, and lists of these to paths."""
    found = []
    for source in sources:
        if isinstance(source, Mapping) and not all(map(paths.exists, list_paths(source))):
            raise Refused(
                "the runs are a dict, whose keys are no folders: pass a list of runs, and label them "
                'with jd.compare(..., name={"FOLDER": "LABEL"})'
            )
        if hasattr(source, "columns"):
            found += _list_folders_of_frame(source)
        elif hasattr(source, "fs"):  # A path in object storage.
            found.append(source)
        elif isinstance(source, str | os.PathLike):
            found.append(paths.folder(os.fspath(source)))
        elif getattr(source, "folder", None) is not None:
            found += _list_folders_of_result(source)
        elif isinstance(source, Iterable) and not hasattr(source, "folder"):
            found += list_paths(source)
        else:
            raise Refused(
                f"{source!r:.80} is not a run: expected a folder, or the result of jd.train or jd.sweep"
            )
    return found


def _list_folders_of_frame(frame: Any) -> list[Path]:
    if "folder" not in frame.columns:
        raise Refused(
            "the data frame has no column folder: expected rows of sweep.results or of jd.load_results"
        )
    return list_paths(frame["folder"])


def _list_folders_of_result(result: Any) -> list[Path]:
    if not hasattr(result, "runs"):
        if getattr(result, "module", None):
            result.module.check_not_overwritten(result.folder, result.step, "metrics")
        return list_paths([result.folder])
    # The folder of a sweep may also hold runs of other calls, and a stopped sweep has not begun all runs.
    folders = [result.folder / name for name in result.runs]
    begun = [folder for folder in folders if _has_begun(folder)]
    if not begun:
        raise Refused(f"no run of {result.folder} has metrics yet; call jd.sweep again")
    return begun


def _has_begun(folder: Path) -> bool:
    if paths.exists(folder / METRICS) and paths.size(folder / METRICS) > 0:
        return True
    return is_reportable(StoredRun.observe(folder), [])


def expand_folders(folders: Iterable[Path]) -> list[Path]:
    """Replaces a folder of runs, or of runs and sweeps, by those of all its runs. A run is listed once."""
    expanded = []
    for folder in folders:
        expanded += _find_runs(folder, depth=2) or [folder]
    return distinct(expanded)


def _find_runs(folder: Path, *, depth: int) -> list[Path]:
    if paths.exists(folder / RECORD):
        return [folder]
    if not depth:
        return []
    children = sorted(paths.children(folder))
    return [run for child in children for run in _find_runs(child, depth=depth - 1)]


def read_runs(
    folders: Iterable[Path],
    named: Collection[Path],
    *,
    log: Log,
    target: Target | None = None,
    link: Link | None = None,
) -> dict[str, Run]:
    """Reads the runs that have metrics, by the path of their folder.

    Args:
      folders: the result of `expand_folders`.
      named: the paths that the user has given. Other runs are left out if they have no metrics.
      log: called with a message about each run that is left out or damaged.
      target: see `Sample`.
      link: adds the time on this network to the metrics records.
    """
    runs = {}
    for folder in folders:
        stored = StoredRun.read(folder)
        timer = network_time.timer(link) if link else None
        lines = read_sample(folder, target=target, add_fields=timer, log=log)
        if is_reportable(stored, lines):
            runs[str(folder)] = make_run(stored, lines)
        elif folder in named:
            raise Refused(f"{folder} has no metrics yet; run jaxdist train first")
        else:
            log(f"{folder} has no metrics yet and is left out")
    if not runs:
        raise Refused("none of the runs has metrics yet; run jaxdist train first")
    return runs
