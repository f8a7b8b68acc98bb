"""Serves the health of a run, and its numbers for Prometheus: /healthz and /metrics."""

import contextlib
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from http import HTTPStatus
from typing import Any

from jaxdist.errors import Refused
from jaxdist.processes.lifecycle import heartbeats
from jaxdist.processes.supervise import server, status

RunStatus = Mapping[str, Any]  # The status of a run; empty if it has not begun.
CACHE_SECONDS = 1.0  # The shortest time between two reads of the status.
TEXT_HEADERS = {"Content-Type": "text/plain; version=0.0.4; charset=utf-8"}


def unhealthy_reason(run_status: RunStatus) -> str:
    """Why a run is not healthy; empty if it trains, or is done."""
    last_event = run_status.get("supervisor") or {}
    if last_event.get("event") in status.DOWN_EVENTS:
        return last_event["event"]

    phase = run_status.get("phase")
    if phase is None:
        return "no process runs"
    if phase in (status.DEAD, status.RESTARTING):
        return phase

    for process in run_status.get("processes", ()):
        if process["phase"] == "end":
            continue
        if process["dead"] or process["silent"] > heartbeats.SILENT_SECONDS:
            return f"process {process['process']} is silent"
    return ""


def format_metrics(run_status: RunStatus) -> str:
    """The numbers of a run in the text format of Prometheus; those that are unknown are left out."""
    checkpoint = run_status.get("last_checkpoint") or {}
    live_count = None
    straggler_count = None
    if run_status.get("processes"):
        live_count = sum(not process["dead"] for process in run_status["processes"])
        straggler_count = len(run_status["stragglers"])

    numbers = {
        "healthy": ("1 if the run trains or is done.", not unhealthy_reason(run_status)),
        "step": ("The step of the slowest process.", run_status.get("step")),
        "steps": ("The last step of the run.", run_status.get("steps")),
        "steps_per_second": (
            "The rate of the slowest process.",
            run_status.get("steps_per_second"),
        ),
        "processes": ("Processes that live.", live_count),
        "stragglers": ("Processes that are dead, silent or slow.", straggler_count),
        "restarts_total": ("Restarts of the job.", run_status.get("restarts")),
        "checkpoint_step": ("The step of the newest checkpoint.", checkpoint.get("step")),
        "checkpoint_age_seconds": (
            "The time since the newest checkpoint was saved.",
            checkpoint.get("seconds_ago"),
        ),
    }

    lines = []
    for name, (description, value) in numbers.items():
        if isinstance(value, int | float):
            metric_type = "counter" if name.endswith("_total") else "gauge"
            lines.append(f"# HELP jaxdist_{name} {description}\n")
            lines.append(f"# TYPE jaxdist_{name} {metric_type}\n")
            lines.append(f"jaxdist_{name} {float(value)!r}\n")
    return "".join(lines)


class _StatusCache:
    """Shares a recent status among the server's threads, so that many requests cause few reads."""

    def __init__(self, read_status: Callable[[], RunStatus]) -> None:
        self._read_status = read_status
        self._lock = threading.Lock()
        self._read_time = -CACHE_SECONDS
        self._status: RunStatus = {}

    def get(self) -> RunStatus:
        """Returns the status, which is empty if it cannot be read."""
        with self._lock:
            now = time.monotonic()
            if now - self._read_time >= CACHE_SECONDS:
                try:
                    self._status = dict(self._read_status())
                    self._read_time = now
                except Refused, OSError:
                    self._status = {}
                    self._read_time = time.monotonic()
            return self._status


@contextlib.contextmanager
def serve_health(address: tuple[str, int], read_status: Callable[[], RunStatus]) -> Iterator[int]:
    """Serves /healthz and /metrics, which reveal no names, from a thread. Yields the port.

    Raises:
      Refused: the address belongs to another machine, or the port is in use.
    """
    cache = _StatusCache(read_status)

    def answer_health() -> server.Response:
        reason = unhealthy_reason(cache.get())
        if reason:
            return server.Response(
                f"{reason}\n".encode(), TEXT_HEADERS, HTTPStatus.SERVICE_UNAVAILABLE
            )
        return server.Response(b"ok\n", TEXT_HEADERS)

    def answer_metrics() -> server.Response:
        return server.Response(format_metrics(cache.get()).encode(), TEXT_HEADERS)

    routes = {"/healthz": answer_health, "/metrics": answer_metrics}
    with server.make_server(address, routes, by_any_name=True) as http_server:
        threading.Thread(target=http_server.serve_forever, name="health", daemon=True).start()
        try:
            yield http_server.server_port
        finally:
            http_server.shutdown()
