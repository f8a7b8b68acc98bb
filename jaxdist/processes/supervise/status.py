"""`jaxdist status`: reads from a run folder what its processes are doing.

Each process writes `status/<process>.json` twice a second (`lifecycle/heartbeats.py`). The supervisor
writes one line for each start and end (`supervise/launch.py`). For a run in object storage these
files are on the host of the processes; other hosts see the status of process 0, which writes it into its lock
every few seconds (`jaxdist/storage/lease.py`).

Any of these files may be truncated or malformed; invalid entries are ignored.
"""

import socket
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from jaxdist.errors import Refused
from jaxdist.processes.lifecycle import goodput, heartbeats, protocol
from jaxdist.processes.lifecycle.stored_run import StoredRun
from jaxdist.processes.supervise import launch, liveness
from jaxdist.storage import file_lock, lease, manifest, metric_records, paths
from jaxdist.storage.run_files import RECORD as RECORD

# Processes of a run may be a few steps or calls apart, because calls are queued. A process that lags by this
# many is behind.
BEHIND_STEPS, BEHIND_CALLS = 16, 3
# A process writes twice a second. It counts as dead only after it has missed several writes.
MISSED_SECONDS = 2.0
RUN_LOCK = lease.LOCK
DEAD, RESTARTING = "dead", "waiting for the restart"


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
        return _remote_status(folder, now)
    statuses = heartbeats.read(folder)
    newest = max((status["restarts"] for status in statuses), default=0)
    processes = [status for status in statuses if status["restarts"] == newest]
    # If the processes run without a supervisor, its old events do not apply to them.
    alone = statuses and not any(status.get("supervised", True) for status in statuses)
    events = [] if alone else supervisor(folder)
    if not processes and not events:
        raise Refused(f"{folder} holds no status: expected the folder of a run; write runs/NAME")
    last = events[-1] if events else {}
    causes = Counter(e.get("cause", "") for e in events if e["event"] == "failed")
    return {
        "run_folder": str(folder),
        "supervisor": {name: last[name] for name in ("event", "cause") if name in last} or None,
        **_job(folder, processes, last, now),
        "most_processes": _most_processes(events),
        "steps": StoredRun.observe(folder).steps,
        "last_checkpoint": last_checkpoint(folder, now),
        "restarts": sum(event["event"] == "start" for event in events[1:]),
        "failures": [{"cause": cause, "count": count} for cause, count in causes.items()],
        "goodput": (spent := goodput.read_goodput(folder)) and spent._asdict(),
    }


def _most_processes(events: Sequence[Mapping[str, Any]]) -> int | None:
    """The most processes that an elastic job uses; None for other runs."""
    numbers = [event["most"] for event in events if heartbeats.fits(event, {"most": int})]
    return numbers[-1] if numbers else None


def _is_on_this_host(folder: Path) -> bool:
    """Whether `jaxdist launch` runs or ran the processes of a run in object storage on this host."""
    lock = heartbeats.status_folder(folder) / protocol.SUPERVISOR_LOCK
    return lock.exists() and (not file_lock.is_free(lock) or not lease.read_lease(folder))


def _job(
    folder: Path, processes: Sequence[dict[str, Any]], last: Mapping[str, Any], now: float
) -> dict[str, Any]:
    """The status of a job's processes, and the stragglers among them."""
    if not processes:
        return {"phase": None, "step": None, "processes": [], "stragglers": []}
    supervisor = heartbeats.status_folder(folder) / protocol.SUPERVISOR_LOCK
    free = paths.is_remote(folder) or file_lock.is_free(folder / RUN_LOCK)
    if supervisor.exists():
        # The run's lock may be missing: the supervisor takes its own lock first, and a rejected run removes
        # the run's lock.
        free = free or not (folder / RUN_LOCK).exists()
        free = file_lock.is_free(supervisor) and free
    dead = {s["process"]: is_dead(s, lock_is_free=free, now=now) for s in processes}
    # Dead processes are ignored, unless all are dead: then their last step is reported.
    alive = [status for status in processes if not dead[status["process"]]]
    slowest = min(alive or processes, key=lambda s: (s["step"], s["phase"] in heartbeats.MEETING))
    over = all(status["phase"] == "end" for status in alive)
    phase = DEAD if over and any(dead.values()) else slowest["phase"]
    if last.get("event") in ("failed", "waiting", "left_out") and not free:
        phase, alive = RESTARTING, []
    reasons = {
        status["process"]: [DEAD]
        if dead[status["process"]]
        else straggler_reasons(status, alive, now)
        for status in (processes if alive else [])
    }
    fields = ("process", "phase", "step", "lasted", "host", "pid")
    return {
        "phase": phase,
        "step": slowest["step"],
        "steps_per_second": 0.0 if phase in (DEAD, RESTARTING) else slowest["steps_per_second"],
        "expected_processes": processes[0]["processes"],
        "processes": [
            {
                **{name: status[name] for name in fields},
                "dead": dead[status["process"]],
                "silent": round(max(now - status["time"], 0.0), 1),
            }
            for status in processes
        ],
        "stragglers": [{"process": p, "reasons": words} for p, words in reasons.items() if words],
    }


def is_dead(status: Mapping[str, Any], *, lock_is_free: bool, now: float) -> bool:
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
    silent = now - status["time"]
    gone = status["host"] == socket.gethostname() and not liveness.is_running(status["pid"])
    if lock_is_free:
        return gone or silent > heartbeats.SILENT_SECONDS
    return gone and silent > MISSED_SECONDS


def _remote_status(folder: Path, now: float) -> dict[str, Any]:
    """The status of a run in object storage, from its lock, checkpoints and metrics."""
    lock, saved = lease.read_lease(folder), launch.newest_checkpoint(folder)
    lines = deque(metric_records.stream_metrics(folder), maxlen=1)
    if not lock and not lines and saved < 0:
        raise Refused(f"{folder} holds no status: expected the folder of a run; write s3://B/NAME")
    written = {
        name: lock[name]
        for name, kind in {"phase": str, "step": int, "time": float, "who": str}.items()
        if heartbeats.fits(lock, {name: kind})
    }
    ago = round(max(now - written["time"], 0.0), 1) if "time" in written else None
    return {
        "run_folder": str(folder),
        "phase": written.get("phase"),
        "step": max(lines[-1]["step"] if lines else 0, saved, written.get("step", 0)),
        "steps": StoredRun.observe(folder).steps,
        "last_checkpoint": last_checkpoint(folder, now),
        "writer": {"name": written.get("who"), "seconds_ago": ago} if lock else None,
    }


def straggler_reasons(
    status: dict[str, Any], processes: Sequence[dict[str, Any]], now: float
) -> list[str]:
    """Lists what is wrong with a process: silent, behind, slow, or delaying the others.

    Example:
      >>> slow = {"step": 3, "time": 90.0, "phase": "data", "lasted": 8.0}
      >>> other = {"step": 30, "time": 100.0, "phase": "step", "lasted": 8.0}
      >>> straggler_reasons(slow, [slow, other], 100.0)
      ['silent for 10 s', '27 steps behind', 'the others wait for it']
    """
    if status["phase"] == "end":
        return []
    others = [other for other in processes if other is not status]
    silent, behind = now - status["time"], max(_behind(status, other) for other in processes)
    # If all others are in a step while this process waits for data, they wait for it in a collective.
    inside = [other["phase"] == "step" and other["lasted"] > 2 for other in others]
    keeps = status["phase"] == "data" and status["lasted"] > 2 and bool(inside) and all(inside)
    return [
        *([f"silent for {silent:.0f} s"] if silent > heartbeats.SILENT_SECONDS else []),
        *([f"{behind} steps behind"] if behind else []),
        *(["the others wait for it"] if keeps else []),
        *heartbeats.slow(status, others),
    ]


def _behind(status: Mapping[str, Any], other: Mapping[str, Any]) -> int:
    """How many steps a process lags behind another; 0 if queued calls or status timing explain the gap.

    Two statuses may be written half a second apart, in which a fast run takes many steps.
    """
    rate = max(x.get("steps_per_second", 0.0) for x in (status, other))
    ahead = other["step"] - status["step"]
    apart = min(max(other["time"] - status["time"], 0.0), 1.0) + 0.5
    queued = max(BEHIND_STEPS, BEHIND_CALLS * max(_steps_per_call(x) for x in (status, other)))
    return ahead if ahead >= queued + rate * apart else 0


def _steps_per_call(status: Mapping[str, Any]) -> int:
    return status["steps_per_call"] if heartbeats.fits(status, {"steps_per_call": int}) else 1


def supervisor(folder: Path) -> list[dict[str, Any]]:
    """The events of the latest supervisor."""
    file = heartbeats.status_folder(folder) / protocol.EVENTS
    lines = heartbeats.text_of(file, manifest.JSON_BYTES).splitlines()
    fields = {"event": str, "pid": int}
    written = [event for event in map(heartbeats.record, lines) if heartbeats.fits(event, fields)]

    def job(event: Mapping[str, Any]) -> Any:
        # The leader of an elastic job can change, so its events are grouped by job and not by pid.
        return event.get("job", event["pid"])

    return [
        event if isinstance(event.get("cause", ""), str) else {**event, "cause": ""}
        for event in written
        if job(event) == job(written[-1])
    ]


def last_checkpoint(folder: Path, now: float) -> dict[str, float] | None:
    """The `step` of the newest checkpoint, and `seconds_ago`; None if there is none."""
    step = launch.newest_checkpoint(folder)
    try:
        saved = (folder / "checkpoints" / str(step) / manifest.MANIFEST).stat().st_mtime
    except OSError:  # there is no checkpoint, or it was deleted for a newer one in the meantime
        return None
    return {"step": step, "seconds_ago": round(max(now - saved, 0.0), 1)}
