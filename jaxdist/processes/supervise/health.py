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

Seen = Mapping[str, Any]  # The status of a run; empty if it has not begun.
LEAST_SECONDS = 1.0  # The shortest time between two reads of the status.
TEXT = {"Content-Type": "text/plain; version=0.0.4; charset=utf-8"}


def unhealthy_reason(seen: Seen) -> str:
    """Why a run is not healthy; empty if it trains, or is done."""
    processes = [x for x in seen.get("processes", ()) if x["phase"] != "end"]
    if (last := seen.get("supervisor") or {}).get("event") in ("failed", "waiting", "left_out"):
        return last["event"]
    if seen.get("phase") in (None, status.DEAD, status.RESTARTING):
        return seen.get("phase") or "no process runs"
    silent = [x for x in processes if x["dead"] or x["silent"] > heartbeats.SILENT_SECONDS]
    return f"process {silent[0]['process']} is silent" if silent else ""


def metrics(seen: Seen) -> str:
    """The numbers of a run in the text format of Prometheus; those that are unknown are left out."""
    saved, processes = seen.get("last_checkpoint") or {}, seen.get("processes")
    numbers = {
        "healthy": ("1 if the run trains or is done.", not unhealthy_reason(seen)),
        "step": ("The step of the slowest process.", seen.get("step")),
        "steps": ("The last step of the run.", seen.get("steps")),
        "steps_per_second": ("The rate of the slowest process.", seen.get("steps_per_second")),
        "processes": ("Processes that live.", processes and sum(not x["dead"] for x in processes)),
        "stragglers": (
            "Processes that are dead, silent or slow.",
            processes and len(seen["stragglers"]),
        ),
        "restarts_total": ("Restarts of the job.", seen.get("restarts")),
        "checkpoint_step": ("The step of the newest checkpoint.", saved.get("step")),
        "checkpoint_age_seconds": (
            "The time since the newest checkpoint was saved.",
            saved.get("seconds_ago"),
        ),
    }
    return "".join(
        f"# HELP jaxdist_{name} {about}\n"
        f"# TYPE jaxdist_{name} {'counter' if name.endswith('_total') else 'gauge'}\n"
        f"jaxdist_{name} {float(value)!r}\n"
        for name, (about, value) in numbers.items()
        if isinstance(value, int | float)
    )


@contextlib.contextmanager
def serving(address: tuple[str, int], look: Callable[[], Seen]) -> Iterator[int]:
    """Serves /healthz and /metrics, which reveal no names, from a thread. Yields the port.

    Raises:
      Refused: the address belongs to another machine, or the port is in use.
    """
    lock, newest = threading.Lock(), [(-LEAST_SECONDS, {})]

    def seen() -> Seen:
        with lock:
            if time.monotonic() - newest[0][0] >= LEAST_SECONDS:
                try:
                    newest[0] = time.monotonic(), dict(look())
                except (Refused, OSError):
                    newest[0] = time.monotonic(), {}
            return newest[0][1]

    def health() -> server.Response:
        why = unhealthy_reason(seen())
        code = HTTPStatus.SERVICE_UNAVAILABLE if why else HTTPStatus.OK
        return server.Response(f"{why or 'ok'}\n".encode(), TEXT, code)

    routes = {
        "/healthz": health,
        "/metrics": lambda: server.Response(metrics(seen()).encode(), TEXT),
    }
    with server.make_server(address, routes, by_any_name=True) as listening:
        threading.Thread(target=listening.serve_forever, name="health", daemon=True).start()
        try:
            yield listening.server_port
        finally:
            listening.shutdown()
