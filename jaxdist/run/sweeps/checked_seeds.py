"""Records which runs a sweep has found to be seeds of one setting, where their records cannot tell.

A seed may be a number in the step, as with simulated faults. To a report, such runs look like runs with
different learning rates. The sweep knows better, because it has compared each with the present code.
"""

import hashlib
import json
from collections.abc import Mapping, Sequence
from pathlib import Path

from jaxdist.processes import coordinator
from jaxdist.run.record import run_folder
from jaxdist.run.record.run_folder import Record
from jaxdist.run.reports import seeds
from jaxdist.run.reports.code_versions import fingerprint_of
from jaxdist.run.reports.comparison import Run


def mark_seeds(folders: Sequence[Path]) -> None:
    """Gives the seeds of a setting the same mark, if `seeds.grouped` would separate them without it.

    Args:
      folders: those of the seeds, which `check_folders` has accepted. They need not exist yet.
    """
    if len(folders) < 2 or not coordinator.is_first():
        return
    # A run of other library versions was not compared with the present code.
    by_versions: dict[str, dict[Path, Record]] = {}
    for folder in folders:
        record = run_folder.read_existing_record(folder)
        if record:
            versions = json.dumps(fingerprint_of(record).get("versions"), sort_keys=True)
            by_versions.setdefault(versions, {})[folder] = record

    for records in by_versions.values():
        groups = seeds.grouped({str(folder): Run([], x) for folder, x in records.items()})
        if len(groups) == 1:
            continue
        mark = _choose_mark(records)
        for folder, record in records.items():
            if record.get(seeds.SETTING) != mark:
                run_folder.renew(folder, record, {seeds.SETTING: mark})


def _choose_mark(records: Mapping[Path, Record]) -> str:
    """Prefers an existing mark, which seeds outside of this sweep may have too."""
    for record in records.values():
        if seeds.SETTING in record:
            return record[seeds.SETTING]
    contents = [(x.name, y["keywords"], fingerprint_of(y)) for x, y in records.items()]
    return hashlib.sha256(json.dumps(contents).encode()).hexdigest()[:16]
