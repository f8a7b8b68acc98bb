"""Reads a run's folder, and says which state the run is in. It does not import JAX."""

import enum
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from time import time
from typing import Any

from jaxdist import limits
from jaxdist.errors import NoRoom, Refused
from jaxdist.storage import file_lock, lease, manifest, paths, redact_paths, run_files
from jaxdist.storage.json_fields import has_fields
from jaxdist.storage.metric_records import parse_record, read_blocks
from jaxdist.storage.run_files import CHECKPOINTS, RECORD


class RunState(enum.StrEnum):
    """Where a run is in its life. Only a checkpoint can complete it."""

    NEW = "new"
    RUNNING = "running"
    INTERRUPTED = "interrupted"
    FAILED = "failed"
    DIVERGED = "diverged"
    STOPPED_EARLY = "stopped early"
    FINISHED = "finished"

    @property
    def is_complete(self) -> bool:
        """Whether the same experiment would take no further step."""
        return self in (RunState.STOPPED_EARLY, RunState.FINISHED)


@dataclass(frozen=True)
class StoredRun:
    """The run in a folder. Its checkpoints, metrics and locks are read once, when they are first needed.

    Attributes:
      folder: the run's folder.
      record: the content of experiment.json in today's form; empty if there is none.
    """

    folder: Path
    record: dict[str, Any]

    @classmethod
    def read(cls, folder: Path, *, near: Any = None) -> StoredRun:
        """Reads the run in a folder; for `near` see `redact_paths.unredact`.

        Raises:
          Refused: the folder does not hold a run.
          NoRoom: the folder is in object storage, which has failed for minutes.
        """
        record = _parse_record(folder, near)
        types = {"config": str, "source": str, "keywords": dict}
        if not all(isinstance(record.get(name), kind) for name, kind in types.items()):
            raise Refused(f"{folder / RECORD} was not written by jaxdist")
        return cls(folder, _upgrade_record(record))

    @classmethod
    def observe(cls, folder: Path) -> StoredRun:
        """Reads any folder, for someone who only looks at it. A missing or damaged record is empty."""
        try:
            return cls(folder, _upgrade_record(_parse_record(folder, None)))
        except Refused:
            return cls(folder, {})

    @property
    def source(self) -> str:
        """The text of the config; empty for the run of a script."""
        return self.record.get("source", "")

    @property
    def keywords(self) -> dict[str, Any]:
        """The options of the config, or the description of a script's experiment."""
        return self._get_dict("keywords")

    @property
    def fields(self) -> dict[str, Any]:
        """The fields of the experiment; empty up to release 0.4.0."""
        return self._get_dict(run_files.FIELDS)

    @property
    def workers(self) -> int | None:
        """The number of workers, at a site that of its own; None if it is unknown, or the run is replaced."""
        is_known = has_fields(self.fields, {"workers": int})
        return (
            self.fields["workers"]
            if is_known and not self.record.get(run_files.OVERWRITTEN)
            else None
        )

    @property
    def fingerprint(self) -> dict[str, Any]:
        """The digests of what the run computes; empty up to release 0.2.0."""
        return self._get_dict(run_files.FINGERPRINT)

    @property
    def data_choices(self) -> dict[str, str]:
        """The files and the held-out examples that the readers have chosen; empty up to release 0.8.0."""
        return self._get_dict(run_files.DATA_CHOICES)

    @property
    def init_from(self) -> str | None:
        """The folder of the run from which this one has started."""
        return self.record.get("init_from")

    @property
    def changes(self) -> list[dict[str, Any]]:
        """The changes of the result during the run, each with its `step` and what has `changed`."""
        return list_entries(self.record, run_files.CHANGES)

    @property
    def earlier_lengths(self) -> list[int]:
        """The numbers of steps from which the run was extended."""
        return self.record.get(run_files.EXTENDED, [])

    @property
    def steps(self) -> int | None:
        """The length of the run. The first release recorded it only as an option named `steps`."""
        for values in (self.record, self.keywords):
            if has_fields(values, {"steps": int}):
                return values["steps"]
        return None

    @cached_property
    def saved_step(self) -> int | None:
        """The newest checkpoint that has all its files. Their checksums are left to whoever restores it."""
        checkpoints = self.folder / CHECKPOINTS
        for step in reversed(manifest.list_saved_steps(checkpoints)):
            if not manifest.find_fault(checkpoints / str(step), checksums=False):
                return step
        return None

    @cached_property
    def logged_step(self) -> int:
        """The step of the newest metrics record, which may be past `saved_step`; 0 if there is none."""
        step = 0
        for block in read_blocks(self.folder):
            records = filter(None, map(parse_record, reversed(block.splitlines())))
            step = next(records, {"step": step})["step"]
        return step

    @cached_property
    def has_writer(self) -> bool:
        """Whether a process trains the run, or a launcher is going to restart it."""
        if file_lock.is_held(run_files.status_folder(self.folder) / run_files.SUPERVISOR_LOCK):
            return True
        if not paths.is_remote(self.folder):
            return file_lock.is_held(self.folder / lease.LOCK)

        # A killed process leaves its lock, and the clock of its host may differ.
        lock = lease.read_lease(self.folder)
        if not has_fields(lock, {"time": float}):
            return False
        return time() - lock["time"] < 4 * lease.STALE_SECONDS

    @property
    def state(self) -> RunState:
        """The state that all commands and reports show."""
        # A sweep holds the locks of its ended runs until the last of their group ends.
        if not self._has_ended and self.has_writer:
            return RunState.RUNNING
        return self.ending

    @cached_property
    def _has_ended(self) -> bool:
        """Whether the run is complete or has diverged."""
        # This spares a watcher the listing of every checkpoint's files, whose number grows with the hosts.
        steps = manifest.list_saved_steps(self.folder / CHECKPOINTS)
        if steps and not self.ends_at(steps[-1]) and run_files.DIVERGED not in self.record:
            return False
        return self.ending.is_complete or self.ending is RunState.DIVERGED

    @cached_property
    def ending(self) -> RunState:
        """The state of the run if no process trains it."""
        if not self.record or self.record.get(run_files.OVERWRITTEN):
            return RunState.NEW
        if run_files.DIVERGED in self.record:
            return RunState.DIVERGED
        if run_files.FAILED in self.record:
            return RunState.FAILED

        step = self.saved_step
        if step is None and not manifest.list_saved_steps(self.folder / CHECKPOINTS):
            step = self._find_removed_end()
        if step is not None and self.ends_at(step):
            is_early = self.steps is not None and step < self.steps
            return RunState.STOPPED_EARLY if is_early else RunState.FINISHED
        # Only the first process writes the record. Any other one leaves its error in a file.
        if paths.exists(self.folder / run_files.ERROR):
            return RunState.FAILED
        return RunState.INTERRUPTED

    def _find_removed_end(self) -> int | None:
        """The last step of a run that was copied or archived without its checkpoints."""
        if run_files.END not in self.record:  # Up to release 0.5.0, only the metrics can tell.
            return self.logged_step
        step, is_last = self.record[run_files.END]
        return step if is_last else None

    @property
    def is_finished(self) -> bool | None:
        """Whether the run is complete; None if it is too old to say where it was to end."""
        if self.state is not RunState.INTERRUPTED:
            return self.state.is_complete
        step = self.logged_step
        if self.steps is None or (step == self.saved_step and self.ends_at(step) is None):
            return None
        return False

    def ends_at(self, step: int) -> bool | None:
        """Whether a checkpoint is the last of the run. Before its length, those up to 0.4.0 do not say."""
        end_step, is_last = self.record.get(run_files.END) or (None, None)
        if self.steps is not None and step >= self.steps:
            is_confirmed = step == end_step and is_last
            marks = run_files.INTERRUPTED_EVALUATION, run_files.INTERRUPTED_HOOK
            return is_confirmed or not any(map(self.read_extra(step).get, marks))
        if step == end_step:
            return is_last
        if step in self.earlier_lengths:
            return False
        return self.read_extra(step).get(run_files.IS_LAST)

    def read_extra(self, step: int) -> dict[str, Any]:
        """What a checkpoint holds besides its arrays; empty if it is damaged or gone."""
        return manifest.read_extra(self.folder / CHECKPOINTS / str(step))

    def _get_dict(self, name: str) -> dict[str, Any]:
        value = self.record.get(name)
        return value if isinstance(value, dict) else {}


def list_entries(record: Mapping[str, Any], field: str) -> list[dict[str, Any]]:
    """The well-formed entries of one of the lists of changes in a record."""
    entries = record.get(field)
    if not isinstance(entries, list):
        return []
    return [x for x in entries if isinstance(x, dict) and {"step", "changed"} <= x.keys()]


def _parse_record(folder: Path, near: Any) -> dict[str, Any]:
    file = folder / RECORD
    try:
        size = paths.size(file)
        if not 0 < size <= manifest.JSON_BYTES:
            raise Refused(f"{file} has {size} bytes")
        record = limits.parsed_json(paths.read(file).decode("utf-8"), file)
        if isinstance(record, dict):
            return redact_paths.unredact(record, near=[folder, near])
    except NoRoom:
        raise
    except OSError, ValueError, RecursionError:
        raise Refused(f"{folder} is not a run: expected a folder with {RECORD}") from None
    raise Refused(f"{file} was not written by jaxdist")


def _upgrade_record(record: dict[str, Any]) -> dict[str, Any]:
    # Up to release 0.5.0, only the description of a change said that it concerns the evaluations.
    for entry in list_entries(record, run_files.CHANGES):
        entry.setdefault("of_evaluations", "evaluations" in str(entry["changed"]))
    # The first release recorded no directions; its only metric was the accuracy.
    return {"better": {"test": "higher"}, **record}
