"""`jaxdist status`: reads from a run folder what its processes are doing.

Each process writes `status/<process>.json` twice a second (`lifecycle/heartbeats.py`). The supervisor
writes one line for each start and end (`supervise/launch.py`). For a run in object storage these
files are on the host of the processes; other hosts see the status of process 0, which writes it into its lock
every few seconds (`jaxdist/storage/lease.py`).

Any of these files may be truncated or malformed; invalid entries are ignored.
"""

import socket
from collections import Counter, deque
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from jaxdist.errors import Refused
from jaxdist.processes.lifecycle import goodput, heartbeats, protocol
from jaxdist.processes.lifecycle.heartbeats import ProcessStatus
from jaxdist.processes.supervise import launch, liveness
from jaxdist.storage import (
    file_lock,
    json_fields,
    lease,
    manifest,
    metric_records,
    paths,
    run_files,
)
from jaxdist.storage.run_files import RECORD as RECORD
from jaxdist.storage.stored_run import StoredRun

# Processes of a run may be a few steps or calls apart, because calls are queued. A process that lags by this
# many is behind.
BEHIND_STEPS = 16
BEHIND_CALLS = 3
# A process writes twice a second. It counts as dead only after it has missed several writes.
MISSED_SECONDS = 2.0
# A process that waits this long for data, while all others are as long in a step, holds them up.
BLOCKING_SECONDS = 2.0
RUN_LOCK = lease.LOCK
DEAD = "dead"
RESTARTING = "waiting for the restart"
# After these events of the supervisor, no process trains until the next start.
DOWN_EVENTS = ("failed", "waiting", "left_out")

# A line of `protocol.EVENTS`. Its fields depend on the name of the event.
Event = dict[str, Any]


def read_status(folder: Path, *, now: float) -> dict[str, Any]:
    """The status of a run, as JSON-serializable values.

    Args:
      folder: the run folder.
      now: seconds since the epoch.

    Returns:
      A dict with `run_folder`, `phase`, `step`, `steps` (None if unknown) and `last_checkpoint` (None if
      there is none). A local folder adds `steps_per_second`, `processes`, `stragglers`, `restarts`,
      `failures`, `goodput` and the last event of the `supervisor`. A URL adds the same keys if `jaxdist
      launch` runs on this host, and otherwise only `writer`.

    Raises:
      Refused: the folder holds no status.
    """
    if paths.is_remote(folder) and not _is_on_this_host(folder):
        return _read_remote_status(folder, now)

    statuses = heartbeats.read_statuses(folder)
    last_attempt = max((status["restarts"] for status in statuses), default=0)
    processes = [status for status in statuses if status["restarts"] == last_attempt]
    # If the processes run without a supervisor, its old events do not apply to them.
    events = []
    if not statuses or any(status.get("supervised", True) for status in statuses):
        events = read_supervisor_events(folder)
    if not processes and not events:
        raise Refused(f"{folder} holds no status: expected the folder of a run; write runs/NAME")

    last_event = events[-1] if events else {}
    event_summary = {name: last_event[name] for name in ("event", "cause") if name in last_event}
    causes = Counter(event.get("cause", "") for event in events if event["event"] == "failed")
    run_goodput = goodput.read_goodput(folder)
    return {
        "run_folder": str(folder),
        "supervisor": event_summary or None,
        **_summarize_job(folder, processes, last_event, now),
        "most_processes": _find_max_processes(events),
        "steps": StoredRun.observe(folder).steps,
        "last_checkpoint": read_last_checkpoint(folder, now),
        "restarts": sum(event["event"] == "start" for event in events[1:]),
        "failures": [{"cause": cause, "count": count} for cause, count in causes.items()],
        "goodput": run_goodput._asdict() if run_goodput else None,
    }


def _find_max_processes(events: Sequence[Event]) -> int | None:
    """The most processes that an elastic job uses; None for other runs."""
    for event in reversed(events):
        if json_fields.has_fields(event, {"most": int}):
            return event["most"]
    return None


def _is_on_this_host(folder: Path) -> bool:
    """Whether `jaxdist launch` runs or ran the processes of a run in object storage on this host."""
    lock = run_files.status_folder(folder) / protocol.SUPERVISOR_LOCK
    return lock.exists() and (not file_lock.is_free(lock) or not lease.read_lease(folder))


def _summarize_job(
    folder: Path, processes: Sequence[ProcessStatus], last_event: Event, now: float
) -> dict[str, object]:
    """The status of a job's processes, and the stragglers among them."""
    if not processes:
        return {"phase": None, "step": None, "processes": [], "stragglers": []}

    is_unlocked = _is_unlocked(folder)
    dead_ranks = {
        status["process"]
        for status in processes
        if is_dead(status, lock_is_free=is_unlocked, now=now)
    }
    live_processes = [status for status in processes if status["process"] not in dead_ranks]
    # Dead processes are ignored, unless all are dead: then their last step is reported.
    slowest = min(
        live_processes or processes,
        key=lambda status: (status["step"], status["phase"] in heartbeats.COLLECTIVE_PHASES),
    )

    is_restarting = last_event.get("event") in DOWN_EVENTS and not is_unlocked
    if is_restarting:
        phase = RESTARTING
    elif dead_ranks and all(status["phase"] == "end" for status in live_processes):
        phase = DEAD
    else:
        phase = slowest["phase"]

    stragglers = []
    if live_processes and not is_restarting:
        for status in processes:
            if status["process"] in dead_ranks:
                reasons = [DEAD]
            else:
                reasons = list_straggler_reasons(status, live_processes, now)
            if reasons:
                stragglers.append({"process": status["process"], "reasons": reasons})

    return {
        "phase": phase,
        "step": slowest["step"],
        "steps_per_second": 0.0 if phase in (DEAD, RESTARTING) else slowest["steps_per_second"],
        "expected_processes": processes[0]["processes"],
        "processes": [_summarize_process(status, dead_ranks, now) for status in processes],
        "stragglers": stragglers,
    }


def _summarize_process(
    status: ProcessStatus, dead_ranks: set[int], now: float
) -> dict[str, object]:
    summary = {name: status[name] for name in ("process", "phase", "step", "lasted", "host", "pid")}
    summary["dead"] = status["process"] in dead_ranks
    summary["silent"] = _seconds_since(status["time"], now)
    return summary


def _seconds_since(timestamp: float, now: float) -> float:
    return round(max(now - timestamp, 0.0), 1)  # The clock of another host may be ahead.


def _is_unlocked(folder: Path) -> bool:
    """Whether neither a process nor a supervisor holds its lock."""
    supervisor_lock = run_files.status_folder(folder) / protocol.SUPERVISOR_LOCK
    is_run_unlocked = paths.is_remote(folder) or file_lock.is_free(folder / RUN_LOCK)
    if not supervisor_lock.exists():
        return is_run_unlocked

    # The run's lock may be missing: the supervisor takes its own lock first, and a rejected run removes
    # the run's lock.
    is_run_unlocked = is_run_unlocked or not (folder / RUN_LOCK).exists()
    return file_lock.is_free(supervisor_lock) and is_run_unlocked


def is_dead(status: ProcessStatus, *, lock_is_free: bool, now: float) -> bool:
    """Whether a process has ended without reporting it, as after SIGKILL.

    The kernel releases a lock however its owner ends. But some network mounts do not show locks to other
    hosts. So for a process on another host, a free lock counts only if the process has also been silent.

    Args:
      status: the last status of the process.
      lock_is_free: whether no process holds the lock of the run folder.
      now: seconds since the epoch.
    """
    if status["phase"] == "end":
        return False
    silent_seconds = now - status["time"]
    has_exited = status["host"] == socket.gethostname() and not liveness.is_running(status["pid"])
    if lock_is_free:
        return has_exited or silent_seconds > heartbeats.SILENT_SECONDS
    return has_exited and silent_seconds > MISSED_SECONDS


def _read_remote_status(folder: Path, now: float) -> dict[str, object]:
    """The status of a run in object storage, from its lock, checkpoints and metrics."""
    lock = lease.read_lease(folder)
    saved_step = launch.find_newest_checkpoint(folder)
    last_records = deque(metric_records.stream_metrics(folder), maxlen=1)
    if not lock and not last_records and saved_step < 0:
        raise Refused(f"{folder} holds no status: expected the folder of a run; write s3://B/NAME")

    holder = json_fields.select_fields(lock, {"phase": str, "step": int, "time": float, "who": str})
    writer = None
    if lock:
        writer = {"name": holder.get("who"), "seconds_ago": None}
        if "time" in holder:
            writer["seconds_ago"] = _seconds_since(holder["time"], now)

    logged_step = last_records[-1]["step"] if last_records else 0
    return {
        "run_folder": str(folder),
        "phase": holder.get("phase"),
        "step": max(logged_step, saved_step, holder.get("step", 0)),
        "steps": StoredRun.observe(folder).steps,
        "last_checkpoint": read_last_checkpoint(folder, now),
        "writer": writer,
    }


def list_straggler_reasons(
    status: ProcessStatus, processes: Sequence[ProcessStatus], now: float
) -> list[str]:
    """Lists what is wrong with a process: silent, behind, slow, or delaying the others.

    Example:
      >>> slow = {"step": 3, "time": 90.0, "phase": "data", "lasted": 8.0}
      >>> other = {"step": 30, "time": 100.0, "phase": "step", "lasted": 8.0}
      >>> list_straggler_reasons(slow, [slow, other], 100.0)
      ['silent for 10 s', '27 steps behind', 'the others wait for it']
    """
    if status["phase"] == "end":
        return []

    reasons = []
    silent_seconds = now - status["time"]
    if silent_seconds > heartbeats.SILENT_SECONDS:
        reasons.append(f"silent for {silent_seconds:.0f} s")

    lag_steps = max(_measure_lag(status, other) for other in processes)
    if lag_steps:
        reasons.append(f"{lag_steps} steps behind")

    # If all others are in a step while this process waits for data, they wait for it in a collective.
    others = [other for other in processes if other is not status]
    if (
        others
        and _lingers_in(status, "data")
        and all(_lingers_in(other, "step") for other in others)
    ):
        reasons.append("the others wait for it")
    return reasons + heartbeats.list_slow_activities(status, others)


def _lingers_in(status: ProcessStatus, phase: str) -> bool:
    return status["phase"] == phase and status["lasted"] > BLOCKING_SECONDS


def _measure_lag(status: ProcessStatus, other: ProcessStatus) -> int:
    """How many steps a process lags behind another; 0 if queued calls or status timing explain the gap.

    Two statuses may be written half a second apart, in which a fast run takes many steps.
    """
    rate = max(status.get("steps_per_second", 0.0), other.get("steps_per_second", 0.0))
    skew_seconds = min(max(other["time"] - status["time"], 0.0), 1.0) + 0.5
    steps_per_call = max(_get_steps_per_call(status), _get_steps_per_call(other))
    queued_steps = max(BEHIND_STEPS, BEHIND_CALLS * steps_per_call)

    lag_steps = other["step"] - status["step"]
    if lag_steps < queued_steps + rate * skew_seconds:
        return 0
    return lag_steps


def _get_steps_per_call(status: ProcessStatus) -> int:
    return (
        status["steps_per_call"] if json_fields.has_fields(status, {"steps_per_call": int}) else 1
    )


def read_supervisor_events(folder: Path) -> list[Event]:
    """The events of the latest supervisor."""
    file = run_files.status_folder(folder) / protocol.EVENTS
    lines = heartbeats.read_text(file, manifest.JSON_BYTES).splitlines()
    fields = {"event": str, "pid": int}
    events = [
        event
        for event in map(heartbeats.parse_record, lines)
        if json_fields.has_fields(event, fields)
    ]

    for event in events:
        if not isinstance(event.get("cause", ""), str):
            event["cause"] = ""
    return [event for event in events if _get_job_id(event) == _get_job_id(events[-1])]


def _get_job_id(event: Event) -> str | int:
    # The leader of an elastic job can change, so its events are grouped by job and not by pid.
    return event.get("job", event["pid"])


def read_last_checkpoint(folder: Path, now: float) -> dict[str, float] | None:
    """The `step` of the newest checkpoint, and `seconds_ago`; None if there is none."""
    step = launch.find_newest_checkpoint(folder)
    try:
        save_time = (folder / "checkpoints" / str(step) / manifest.MANIFEST).stat().st_mtime
    except OSError:  # There is no checkpoint, or it was deleted for a newer one in the meantime.
        return None
    return {"step": step, "seconds_ago": _seconds_since(save_time, now)}
