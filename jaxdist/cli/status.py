"""jaxdist status: shows what the processes of a run are doing."""

import contextlib
import signal
import sys
import time
from collections.abc import Iterator, Mapping
from json import dumps
from pathlib import Path
from typing import Annotated, Any

from jaxdist.cli import printing
from jaxdist.cli.types import FILE, FOLDER_OR_URL
from jaxdist.processes.lifecycle import goodput, heartbeats, protocol
from jaxdist.processes.supervise import health, server, status, trace_request
from jaxdist.run.reports import progress
from jaxdist.storage import paths, privacy_status
from jaxdist.utils import terminal


def run(
    workdir: Annotated[Path, FOLDER_OR_URL],
    /,
    *,
    watch: bool = False,
    json: bool = False,
    trace: int | None = None,
    process: int = 0,
    http: str | None = None,
    key_file: Annotated[Path | None, FILE] = None,
) -> None:
    """Show what the processes of a run are doing, and the state of the other sites if it uses jd.Joint.

    Args:
      workdir: a run folder, or the folder that the sites of jd.Joint share
      watch: repeat every second until Ctrl-C
      json: print the status as one line of JSON
      trace: first trace this many of the next steps of a process, for Perfetto and XProf
      process: with --trace: the process to trace
      http: serve /healthz, and /metrics for Prometheus, until Ctrl-C, on a local port, or on the network with
        0.0.0.0:9100
      key_file: the key of sealed sites, unless the run knows its file or JAXDIST_KEY has it
    """
    if http is not None:
        with health_served(workdir, http):
            signal.pause()
    if trace is not None:
        _trace(workdir, trace, process)
    from jaxdist.run.sites import sites_table

    trainings = sites_table.make_status_reader(key_file)
    while True:
        # Read everything first: a consistent snapshot, and an error before the screen is cleared.
        jobs = trainings([workdir])
        is_run = not jobs or _holds_run(workdir, jobs[0]["folder"])
        seen = progress.read_status(workdir, now=time.time()) if is_run else {}
        seen |= privacy_status.read(workdir) if is_run else {}
        if json:
            terminal.print_line(
                dumps(seen | ({"jobs": jobs[0]} if jobs else {}), allow_nan=False), sys.stdout
            )
        else:
            if watch and sys.stdout.isatty():
                print("\033[H\033[J", end="")
            for name, value in rows(seen) if is_run else ():
                printing.row(name, value)
            for training in jobs:
                terminal.print_line(sites_table.format_table(training), sys.stdout)
        if not watch:
            return
        time.sleep(1)


def _holds_run(folder: Path, shared_folder: str) -> bool:
    """Whether a folder of sites is neither the shared one nor the workdir of a `jd.Site`."""
    if str(folder) == shared_folder:
        return False
    return paths.exists(folder / status.RECORD) or paths.exists(folder / protocol.STATUS)


@contextlib.contextmanager
def health_served(folder: Path, http: str) -> Iterator[None]:
    """Serves the health of a run during the `with` block, at the address of `--http`."""
    host, port = server.read_address(http)
    with health.serve_health(
        (host, port), lambda: progress.read_status(folder, now=time.time())
    ) as port:
        terminal.print_line(
            f"jaxdist: http://{host}:{port}/healthz and /metrics report on the run", sys.stderr
        )
        yield


def _trace(folder: Path, steps: int, process: int) -> None:
    def log(line: str) -> None:
        terminal.print_line(f"jaxdist: {line}", sys.stderr)

    traced = trace_request.request_trace(folder, steps, process=process, log=log)
    log(
        f"{traced.file} begins at step {traced.first}: open it at ui.perfetto.dev, or run xprof --logdir "
        f"{traced.file.parents[3]}"
    )


def rows(seen: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Converts the status of a run to rows of a name and a value."""
    yield "run folder", seen["run_folder"]
    if "state" in seen:
        yield "state", seen["state"]
    if (last := seen.get("supervisor")) and last["event"] != "start":
        event, cause = last["event"], last.get("cause")
        yield "supervisor", f"{event}: {cause}" if cause and cause != event else event
    if seen["phase"] is not None:
        yield "phase", seen["phase"]
    if seen["step"] is not None:
        yield "step", f"{seen['step']} of {seen['steps']}" if seen["steps"] else f"{seen['step']}"
    if privacy := seen.get(privacy_status.PRIVACY):
        yield "privacy", privacy_status.describe(privacy)
    if processes := seen.get("processes"):
        alive = sum(not process["dead"] for process in processes)
        most = seen.get("most_processes")
        up = f", at most {most}" if most else ""
        yield "processes", f"{alive} of {seen['expected_processes']}{up}"
        if seen["phase"] not in (status.DEAD, status.RESTARTING):
            yield "steps a second", f"{seen['steps_per_second']:.1f}"
            late = [
                f"process {s['process']}: {'; '.join(s['reasons'])}" for s in seen["stragglers"]
            ]
            yield "stragglers", ", ".join(late) or "none"
    saved = seen["last_checkpoint"]
    yield (
        "last checkpoint",
        f"step {saved['step']}, {saved['seconds_ago']:.0f} s ago" if saved else "none",
    )
    if "writer" in seen:
        yield from _writer(seen["writer"])
        return
    if "processes" not in seen:
        if seen["steps_per_second"]:
            yield "steps a second", f"{seen['steps_per_second']:.1f}"
        return
    if spent := seen["goodput"]:
        yield "trained", goodput.format_goodput(goodput.Goodput(**spent))
    yield "restarts", str(seen["restarts"])
    for failure in seen["failures"]:
        count = f" ({failure['count']} times)" if failure["count"] > 1 else ""
        yield "  because", f"{failure['cause']}{count}"
    for process in processes or ():
        yield f"process {process['process']}", _place(process)


def _place(process: Mapping[str, Any]) -> str:
    """Describes the phase, step and host of a process, or where it was when it died."""
    host = f"{process['host']} {process['pid']}"
    if process["dead"]:
        place = heartbeats.describe_position(process["phase"], process["step"])
        return f"dead; {process['silent']:.0f} s ago it was {place}, {host}"
    return f"{process['phase']} of step {process['step']} for {process['lasted']:.1f} s, {host}"


def _writer(writer: Mapping[str, Any] | None) -> Iterator[tuple[str, str]]:
    """The process that writes to a run in object storage."""
    ago = writer and writer["seconds_ago"]
    words = f", {ago:.0f} s ago by their clock" if ago is not None else ""
    yield "written to by", f"{writer['name'] or 'unknown'}{words}" if writer else "no process"
    yield (
        "not known",
        "other processes, stragglers, restarts: for a run in object storage, only process 0 is visible",
    )
