"""The folder of a run: its record, and the checks before a run is resumed.

experiment.json   the signed record: options, source and imports of the config, versions and devices
experiment.first-release.json   the record as the first release wrote it, if a later one has resumed the run
joint.json        the cross-site training that the run belongs to; see `jaxdist/joint/settings.py`
config.py.txt     the source of the config, for reading; it is never executed
config.N.py.txt   its earlier versions, from 1 on, if it was edited and the run still computed the same
metrics.jsonl     one JSON object per step; docs/reference/run_folder.md lists the fields
checkpoints/      the checkpoints that `Experiment.keep` selects, with checksums and the totals of the metrics
model/            what `jd.load_model` needs besides a checkpoint; see `jaxdist/run/export/exported_model.py`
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

In object storage, events/, compiled/, wandb/, profile/ and error.json are not written, status/ is on the host
of the processes, metrics.jsonl is updated at each save, and the lock also shows what process 0 is doing.
"""

import contextlib
import itertools
import json
import math
import os
import platform
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax

from jaxdist import limits
from jaxdist.errors import NoRoom, NotFinite, Refused
from jaxdist.joint.settings import RUN_FILES
from jaxdist.lifecycle import exits, goodput, protocol, tracebacks
from jaxdist.processes import barriers, coordinator
from jaxdist.run.record import config_diff, extend_run, provenance, redact_paths
from jaxdist.storage import lease, manifest, paths
from jaxdist.storage.manifest import JSON_BYTES
from jaxdist.supervise.elastic.identity import versions as versions
from jaxdist.type_aliases import Log

RECORD = "experiment.json"
SOURCE = "config.py.txt"
FIRST_RECORD = "experiment.first-release.json"
DIVERGED = "diverged"  # The field of a record that holds the error of a diverged run.
FINGERPRINT = (
    # The field that describes what the run computes; see `jaxdist/run/identity/fingerprint.py`.
    "fingerprint"
)
CHANGES = "changes"  # The field that lists the steps at which the computation changed.

# The content of experiment.json.
Record = Mapping[str, Any]


def check(
    folder: Path,
    *,
    keywords: dict[str, Any],
    source: str,
    modules: dict[str, str] | None = None,
    complete: Callable[[dict[str, Any]], dict[str, Any]] = dict,
    log: Log = lambda line: None,
    config: Path | None = None,
) -> dict[str, Any]:
    """Rejects a folder that holds another run or unrelated files; an empty folder is accepted.

    Args:
      folder: the run's folder.
      keywords: the options of the config.
      source: the text of the config.
      modules: see `provenance.modules`; None skips their comparison.
      complete: adds options that did not exist when a record was written.
      log: gets a message about changes that are allowed: comments, versions and modules.
      config: the path of the config.

    Returns:
      The record of the run, for `write_record`; empty if there is none yet, and in all processes but the
      first.

    Raises:
      Refused: the folder holds another experiment (the message names the difference), or other files.
    """
    refused, before = None, {}
    # Only the first process checks: the others could see files that it has written since.
    if coordinator.is_first():
        try:
            if before := _record_of(folder, config, keywords, source, complete):
                is_same = config_diff.same_source(before["source"], source)
                now = {
                    # An edited config is compared by its fingerprint instead.
                    "source": source if is_same else before["source"],
                    "modules": modules,
                    "versions": environment_versions(),
                    "processes": coordinator.rank_and_size()[1],
                }
                if lines := provenance.changed(before, now):
                    log(f"changed since {folder} was created: {'; '.join(lines)}")
        except Refused as error:
            refused = error
    barriers.refuse_everywhere("check", refused)
    return before


def _record_of(
    folder: Path,
    config: Path | None,
    keywords: dict[str, Any],
    source: str,
    complete: Any,
) -> dict[str, Any]:
    """Reads the record of this run. An empty folder gives an empty one, and other files are rejected."""
    if not paths.exists(folder / RECORD):
        if others := _unknown_files(folder):
            raise Refused(
                f"--workdir {folder} has {others[0]} and no {RECORD}: choose an empty folder"
            )
        return {}
    before = read_record(folder, near=[config, keywords])
    if bool(before["source"]) != bool(source):
        made = f"a run of {before['config']}" if before["source"] else "a run of jd.train"
        raise Refused(f"--workdir {folder} holds {made}: resume that run, or choose another folder")
    can_be_compared = isinstance(before.get(FINGERPRINT), dict)
    if not can_be_compared and not config_diff.same_source(before["source"], source):
        raise Refused(
            f"--workdir {folder} holds a run of {before['config']}, which has changed since then "
            f"({config_diff.difference(before['source'], source)}): restore the config from {SOURCE} in "
            f"that folder, or start a new run from its checkpoint: --workdir NEW --init-from {folder}"
            ". After one start with the restored config, edits that do not affect this run are accepted"
        )
    if changed := changes(complete(before["keywords"]), keywords):
        difference = ", ".join(
            # The keywords of a config file are flags; those of `jd.train` describe an experiment.
            (f"--{name.replace('_', '-')} is " if source else f"{name}=")
            + f"{then!r} there and {now!r} here"
            for name, (then, now) in changed.items()
        )
        if [*changed] == ["steps"] and extend_run.recorded_steps(
            {"keywords": keywords}, before["keywords"]
        ):
            steps = changed["steps"][0]
            raise Refused(
                f"--workdir {folder} holds a longer run ({difference}): write {steps} steps or more, as by "
                f"--steps {steps}, or choose another folder"
            )
        raise Refused(
            f"--workdir {folder} holds another experiment ({difference}): "
            + bool(source) * f"resume it with the recorded {' and '.join(changed)}, "
            + "choose another folder, or start a new run from its checkpoint: "
            + f"--workdir NEW --init-from {folder}"
        )
    return before


def changes(then: dict[str, Any], now: dict[str, Any]) -> dict[str, tuple[Any, Any]]:
    """The keywords that differ, with both values. Tuples and lists are equal, as in JSON.

    >>> changes({"hidden": [32], "steps": 9}, {"hidden": (32,), "steps": 12})
    {'steps': (9, 12)}
    """
    then, now = (json.loads(json.dumps(keywords)) for keywords in (then, now))
    pairs = {name: (then.get(name), now.get(name)) for name in sorted({*then, *now})}
    return {name: (a, b) for name, (a, b) in pairs.items() if a != b}


def _unknown_files(folder: Path) -> list[str]:
    names = [p.name for p in paths.children(folder)]
    known = (
        lease.LOCK,
        SOURCE,
        *RUN_FILES,
        protocol.STATUS,
        protocol.ERROR,
        tracebacks.ERRORS,
    )
    # Temporary files of `replace`, in use or left by a killed process.
    unfinished = [f"{name}.tmp" for name in (*known, RECORD)]
    return sorted(name for name in names if name not in (*known, *unfinished))


def check_disk_space(folder: Path, state: Any, *, kept: int = 2) -> None:
    """Rejects a disk without enough space for the run's checkpoints.

    Args:
      folder: the run's folder. If it is in object storage, the host's temporary folder needs space for what
        the devices of this process hold.
      state: the state to save.
      kept: how many checkpoints are kept; while the next one is written there is one more.

    Raises:
      Refused: on all processes, if one of them has too little space; the message has the numbers.
    """
    needed = sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(state))
    if paths.is_remote(folder):
        needed = sum(_local_bytes(x) for x in jax.tree.leaves(state))
        target, more, cure = Path(tempfile.gettempdir()), 1, "set TMPDIR"
    else:
        saved = min(len(manifest.saved(folder / "checkpoints")), kept)
        target, more, cure = folder, kept + 1 - saved, "choose another folder"
    free, refused = paths.free_bytes(target), None
    if free is not None and free < more * needed:
        refused = Refused(
            f"--workdir {target} has {free:,} bytes free, and {more} more "
            f"checkpoint{'s' if more > 1 else ''} will need {more * needed:,}: {cure}"
        )
    barriers.refuse_everywhere("room", refused)


def _local_bytes(x: Any) -> int:
    """The bytes of an array that the devices of this process hold, each part counted once."""
    held = x.sharding.addressable_devices_indices_map(x.shape).values()
    return (
        len({str(index) for index in held})
        * math.prod(x.sharding.shard_shape(x.shape))
        * x.dtype.itemsize
    )


def write_record(
    folder: Path,
    *,
    config: str,
    keywords: dict[str, Any],
    source: str,
    modules: dict[str, str] | None = None,
    data: str = "",
    init_from: Path | None = None,
    better: dict[str, Any] | None = None,
    arguments: Sequence[str] = (),
    steps: int | None = None,
    before: Mapping[str, Any] | None = None,
    renewed: Mapping[str, Any] | None = None,
) -> None:
    """Writes the record of a run on the first process, unless the folder already has it.

    Args:
      folder: the run's folder.
      data: a hash of the first batch.
      before: the record that `check` has found; a record of the first release gets the missing fields and a
        signature, because the user has named the config. The old file is kept beside it. A run that has
        more steps now gets its new keywords.
      renewed: fields that replace those of `before`, see `renew`.
    """
    if not coordinator.is_first():
        return
    paths.unlink(folder / protocol.ERROR, missing_ok=True)
    # If there is a supervisor, it removes the file itself.
    if not paths.is_remote(folder) and not exits.supervised():
        goodput.forget(folder)
    earlier = extend_run.recorded_steps(before or {}, keywords)
    if before and "signature" in before and not earlier:
        if renewed or DIVERGED in before:
            rest = {name: value for name, value in before.items() if name != DIVERGED}
            renew(folder, rest, renewed or {})
        return
    record = {
        "config": os.path.abspath(config) if config else "",
        "keywords": keywords,
        "arguments": [*arguments],
        "steps": steps,
        "source": source,
        "modules": modules or {},
        "data": data,
        "versions": environment_versions(),
        "devices": [device.device_kind for device in jax.devices()],
        "processes": jax.process_count(),
        "init_from": init_from and str(init_from),
        "better": better or {},
    }
    if before:
        then = ["versions", "devices", "processes", "init_from", FINGERPRINT, CHANGES]
        if "signature" in before:
            then += ["modules", "data"]
        else:
            then += ["source"]
            paths.replace(folder / FIRST_RECORD, paths.read(folder / RECORD).decode("utf-8"))
        record |= {name: before[name] for name in then if name in before}
        if earlier:
            record[extend_run.EXTENDED] = [*before.get(extend_run.EXTENDED, ()), earlier]
    record |= renewed or {}
    _write_signed(record, folder, before)


def renew(folder: Path, record: Mapping[str, Any], fields: Mapping[str, Any]) -> None:
    """Replaces some fields of a record. A new `source` is signed again, because the user has named it."""
    if "source" in fields or "modules" in fields:
        _write_signed({**record, **fields}, folder, record)
    else:
        _write({**record, **fields}, folder)


def recorded_changes(record: Mapping[str, Any]) -> list[dict[str, Any]]:
    """The changes during a run, each with its `step` and what has `changed`."""
    held = record.get(CHANGES)
    listed = held if isinstance(held, list) else []
    return [x for x in listed if isinstance(x, dict) and {"step", "changed"} <= {*x}]


def _write_signed(
    record: Mapping[str, Any], folder: Path, before: Mapping[str, Any] | None
) -> None:
    if before and not config_diff.same_source(before["source"], record["source"]):
        files = (folder / f"config.{number}.py.txt" for number in itertools.count(1))
        paths.replace(next(x for x in files if not paths.exists(x)), before["source"])
    paths.replace(folder / SOURCE, record["source"])
    _write({**record, "signature": provenance.sign(record)}, folder)


def _write(record: Mapping[str, Any], folder: Path) -> None:
    paths.replace(folder / RECORD, json.dumps(redact_paths.redact(record), indent=1) + "\n")


@contextlib.contextmanager
def marking_divergence(folder: Path) -> Iterator[None]:
    """Calls `mark_diverged` if the block raises NotFinite, which it passes on."""
    try:
        yield
    except NotFinite as error:
        mark_diverged(folder, error)
        raise


def mark_diverged(folder: Path, error: NotFinite) -> None:
    """Records that a run has diverged. `write_record` removes the mark."""
    if coordinator.is_first() and paths.exists(folder / RECORD):
        _write({**read_record(folder), DIVERGED: str(error)}, folder)


def read_record(folder: Path, *, near: Any = None) -> dict[str, Any]:
    """Reads the record of a run; for `near` see `redact_paths.unredact`.

    Raises:
      Refused: the folder does not hold a run.
      NoRoom: the folder is in object storage, which has failed for minutes.
    """
    file = folder / RECORD
    try:
        if (size := paths.size(file)) > JSON_BYTES:
            raise Refused(f"{file} has {size} bytes, at most {JSON_BYTES} are read")
        record = limits.parsed_json(paths.read(file).decode("utf-8"), file)
        if isinstance(record, dict):
            record = redact_paths.unredact(record, near=[folder, near])
    except NoRoom:  # The object store has failed for minutes.
        raise
    except (OSError, ValueError, RecursionError):
        raise Refused(f"{folder} is not a run: expected a folder with {RECORD}") from None
    kinds = {"config": str, "source": str, "keywords": dict}
    if not isinstance(record, dict) or not all(
        isinstance(record.get(name), kind) for name, kind in kinds.items()
    ):
        raise Refused(f"{file} was not written by jaxdist")
    # The first release recorded no directions; its only metric was the accuracy.
    return {"better": {"test": "higher"}, **record}


def environment_versions() -> dict[str, str]:
    """The versions of Python and of `PACKAGES`."""
    return {"python": platform.python_version(), **versions()}
