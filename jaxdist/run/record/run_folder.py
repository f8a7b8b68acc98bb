"""The folder of a run, and the record of its experiment.

experiment.json   the signed record: options, source and imports of the config, versions and devices
experiment.first-release.json   the record as the first release wrote it, if a later one has resumed the run
joint.json        the cross-site training that the run belongs to; see `jaxdist/sites/settings.py`
privacy.json      what a run with `jd.DPSGD` has spent
config.py.txt     the source of the config, for reading; it is never executed
config.N.py.txt   its earlier versions, from 1 on, if it was edited and the run still computed the same
metrics.jsonl     one JSON object per step; docs/reference/run_folder.md lists the fields
checkpoints/      the checkpoints that `Experiment.keep` selects, with checksums and the totals of the metrics
model/            what `jd.load_model` needs besides a checkpoint; see `jaxdist/run/export/model_files.py`
frozen/           the parameters that never change; see `Task.frozen`
events/           events for TensorBoard, if tensorboardX is installed
compiled/         compiled programs, so that a restart is faster; see `compiled_programs.py`
run.png           plots of the loss and the metrics, drawn at the end
samples/          the files that `Task.samples` makes at the end
quality/          the text and the plot of `Task.report`
lock              held by the process that writes; for object storage see `jaxdist/storage/lease.py`
status/           what each process is doing, and the log of the supervisor
error.json        the error that ended the last attempt of several processes; the next attempt removes it
errors/           the newest twenty tracebacks of unexpected errors

In object storage, events/, wandb/, profile/ and error.json are not written, status/ and compiled/ are on the
host of the processes, metrics.jsonl is updated at each save, and the lock also shows what process 0 is doing.
"""

import contextlib
import itertools
import json
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import jax

from jaxdist.errors import NoRoom, NotFinite, Refused
from jaxdist.processes import coordinator
from jaxdist.processes.lifecycle import exits, goodput, protocol, tracebacks
from jaxdist.run.record import config_diff, signatures
from jaxdist.storage import atomic, lease, paths, redact_paths
from jaxdist.storage.run_files import CHANGES, DIVERGED, FAILED, FINGERPRINT, SITE_FILES
from jaxdist.storage.run_files import CHECKPOINTS as CHECKPOINTS
from jaxdist.storage.run_files import RECORD as RECORD
from jaxdist.storage.stored_run import StoredRun
from jaxdist.utils import credentials
from jaxdist.utils.package_versions import environment_versions
from jaxdist.utils.package_versions import versions as versions

SOURCE = "config.py.txt"
FIRST_RECORD = "experiment.first-release.json"
DEFAULTS = "defaults"  # The parameters of a `jd.sweep`'s function that were not swept.
WARNINGS = "warnings"  # The field that lists the result warnings of all starts.

# A record of the first release keeps these fields when it is signed.
KEPT_FIELDS = ("versions", "devices", "processes", "init_from", "source", FINGERPRINT, CHANGES)

# The content of experiment.json.
Record = Mapping[str, Any]


def read_existing_record(folder: Path, *, near: Any = None) -> dict[str, Any]:
    """The record in a folder; empty if the folder is new. A folder with unrelated files is rejected."""
    if paths.exists(folder / RECORD):
        return read_record(folder, near=near)

    own_files = (
        lease.LOCK,
        SOURCE,
        *SITE_FILES,
        protocol.STATUS,
        protocol.ERROR,
        tracebacks.ERRORS,
    )
    # `replace` has such temporary files, and a killed process of this or an earlier release leaves them.
    suffixes = (atomic.UNFINISHED, ".tmp")
    temporary_files = [name + suffix for name in (*own_files, RECORD) for suffix in suffixes]
    other_files = {file.name for file in paths.children(folder)} - {*own_files, *temporary_files}
    if other_files:
        raise Refused(
            f"--workdir {folder} has {min(other_files)} and no {RECORD}: choose an empty folder"
        )
    return {}


def write_record(folder: Path, fields: Record, *, before: Record, renewed: Record) -> None:
    """Writes the record of a run on the first process, unless the folder already has it.

    Args:
      folder: the run's folder.
      fields: those that describe the config and its experiment.
      before: the record in the folder, if any; a record of the first release gets the missing fields and a
        signature, because the user has named the config. The old file is kept beside it.
      renewed: fields that replace those of `before`, see `renew`.
    """
    if not coordinator.is_first():
        return
    paths.unlink(folder / protocol.ERROR, missing_ok=True)
    # If there is a supervisor, it removes the file itself.
    if not paths.is_remote(folder) and not exits.is_supervised():
        goodput.clear_statuses(folder)

    if "signature" in before:
        unmarked = {name: value for name, value in before.items() if name not in (DIVERGED, FAILED)}
        if renewed or len(unmarked) < len(before):
            renew(folder, unmarked, renewed)
        return

    record = {
        **fields,
        "versions": environment_versions(),
        "devices": [device.device_kind for device in jax.devices()],
        "processes": jax.process_count(),
    }
    if before:
        paths.replace(folder / FIRST_RECORD, paths.read(folder / RECORD).decode("utf-8"))
        record |= {name: before[name] for name in KEPT_FIELDS if name in before}
    record |= renewed
    _write_signed(record, folder, before)


def renew(folder: Path, record: Record, fields: Mapping[str, Any]) -> None:
    """Replaces some fields of a record. New code and options are signed, because the user has named them."""
    if any(name in fields for name in signatures.SIGNED):
        _write_signed({**record, **fields}, folder, record)
    else:
        _write({**record, **fields}, folder)


def _write_signed(record: Record, folder: Path, before: Record) -> None:
    if before and not config_diff.is_same_source(before["source"], record["source"]):
        files = (folder / f"config.{number}.py.txt" for number in itertools.count(1))
        unused_file = next(file for file in files if not paths.exists(file))
        paths.replace(unused_file, before["source"])
    paths.replace(folder / SOURCE, record["source"])
    _write({**record, "signature": signatures.sign(record)}, folder)


def _write(record: Record, folder: Path) -> None:
    # The signed fields come without secrets, or are those of an earlier release and must stay as they are.
    unsigned = {name: record[name] for name in record.keys() - {*signatures.SIGNED, FINGERPRINT}}
    record = redact_paths.redact({**record, **credentials.conceal(unsigned)})
    paths.replace(folder / RECORD, json.dumps(record, indent=1) + "\n")


@contextlib.contextmanager
def marking_errors(folder: Path, assert_lock_held: Callable[[], None]) -> Iterator[None]:
    """Records that a run has diverged or failed if the block raises an error, which it passes on."""
    try:
        yield
    except NotFinite as error:
        mark_diverged(folder, error)
        raise
    except Exception as error:
        mark_failed(folder, error, assert_lock_held)
        raise


def mark_failed(folder: Path, error: Exception, assert_lock_held: Callable[[], None]) -> None:
    """Records the class of an error. Its message could show the user's data, and records get published."""
    # A store that has failed would be retried for minutes.
    if not coordinator.is_first() or (isinstance(error, NoRoom) and paths.is_remote(folder)):
        return
    # The disk may be full, or the folder may belong to another process now.
    with contextlib.suppress(OSError, Refused):
        assert_lock_held()
        _write({**read_record(folder), FAILED: type(error).__name__}, folder)


def mark_diverged(folder: Path, error: NotFinite) -> None:
    """Records that a run has diverged. `write_record` removes the mark."""
    if coordinator.is_first() and paths.exists(folder / RECORD):
        _write({**read_record(folder), DIVERGED: str(error)}, folder)


def read_record(folder: Path, *, near: Any = None) -> dict[str, Any]:
    """The record of `StoredRun.read`."""
    return StoredRun.read(folder, near=near).record
