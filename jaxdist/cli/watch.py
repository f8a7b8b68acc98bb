"""jaxdist watch: shows the progress of runs, in the terminal or as a page for a browser."""

import contextlib
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated

from jaxdist.cli.types import FILE, FOLDERS_OR_URLS
from jaxdist.errors import Refused
from jaxdist.processes.supervise import server
from jaxdist.run.reports import progress, tail_metrics
from jaxdist.storage.stored_run import StoredRun
from jaxdist.utils import terminal

LEAST_SECONDS = 1.0  # The shortest time between two redraws.
SHARE = 0.1  # The fraction of a core that reading and drawing may take.

Read = Callable[[], tuple[list[progress.Progress], list[str]]]


def run(
    runs: Annotated[tuple[Path, ...], FOLDERS_OR_URLS],
    /,
    *,
    http: str | None = None,
    key_file: Annotated[Path | None, FILE] = None,
) -> None:
    """Show the progress of runs: steps, loss, metrics, speed and remaining time.

    The table is refreshed every second (every 30 seconds for object storage) until all runs have ended or you
    press Ctrl-C. If the output is not a terminal, it is printed once. Runs that start later appear too, and
    the sites of jd.Joint are listed below their runs.

    Args:
      runs: run folders, or folders that contain runs, such as a sweep or runs/
      http: serve the page of jaxdist compare instead, until Ctrl-C, on a port or an address such as
        127.0.0.1:8000
      key_file: the key of sealed sites, unless the run knows its file or JAXDIST_KEY has it
    """
    if not runs:
        raise Refused(
            "jaxdist watch needs a run: run jaxdist watch runs/NAME, or jaxdist watch runs"
        )
    if http is not None:
        serve(runs, http, key_file)
        return
    from jaxdist.run.sites import sites_table

    following, trainings = tail_metrics.follow_runs(runs), sites_table.make_status_reader(key_file)

    def read() -> tuple[list[progress.Progress], list[str]]:
        followed = following()
        each = [
            progress.read(name, path, lines=lines, now=time.time())
            for name, (path, lines) in followed.items()
        ]
        return each, [
            *map(sites_table.format_table, trainings(path for path, _ in followed.values()))
        ]

    if sys.stdout.isatty():
        with contextlib.suppress(KeyboardInterrupt):
            draw(read, max(LEAST_SECONDS, tail_metrics.pause_seconds(runs)))
    else:
        from jaxdist.run.reports import live_screen

        each, tables = read()
        terminal.print_line("\n\n".join([live_screen.plain(each), *tables]), sys.stdout)


def draw(read: Read, least_seconds: float = LEAST_SECONDS) -> None:
    """Draws runs in the terminal until all have ended.

    Args:
      read: `read()` returns the progress of each run, and tables to show below them.
      least_seconds: the shortest time between two redraws.
    """
    from rich.console import Console, Group
    from rich.live import Live
    from rich.text import Text

    from jaxdist.run.reports import live_screen

    console = Console(file=terminal.survived(sys.stdout))
    with Live(console=console, auto_refresh=False, vertical_overflow="crop") as picture:
        goes_on = True
        while goes_on:
            begun = time.monotonic()
            runs, tables = read()
            goes_on = any(run.goes_on or run.sweep_goes_on for run in runs)
            below = (Text(f"\n{table}", no_wrap=True) for table in tables)
            picture.update(Group(live_screen.drawn(runs, console), *below), refresh=True)
            if goes_on:
                time.sleep(max(least_seconds, (time.monotonic() - begun) / SHARE))


def serve(runs: Sequence[Path], text: str, key_file: Path | None = None) -> None:
    """Serves the page of runs until Ctrl-C.

    Args:
      runs: see `run`.
      text: the address.
      key_file: see `run`.
    """
    from jaxdist.run.reports import comparison, live_page

    host, port = server.read_address(text)
    from jaxdist.run.sites import sites_table

    following, trainings = tail_metrics.follow_runs(runs), sites_table.make_status_reader(key_file)

    # Each new result of `following` is a new dictionary, so identity shows a change.
    known: list[tuple[object, dict[str, comparison.Run]]] = [(None, {})]

    def read() -> dict[str, comparison.Run]:
        followed, made = following(), {}
        if followed is not known[0][0]:
            for path, lines in followed.values():
                with contextlib.suppress(Refused):  # Its processes are still starting.
                    stored = StoredRun.read(path)
                    if lines:
                        made[str(path)] = comparison.make_run(stored, lines)
            known[0] = followed, made
        return known[0][1]

    def sites() -> str:
        return sites_table.format_html_section(trainings(path for path, _ in following().values()))

    with server.make_server((host, port), {"/": live_page.live(read, sites)}) as listening:
        port = listening.server_port
        terminal.print_line(f"http://{host}:{port} shows the runs until Ctrl-C", sys.stdout)
        if not host.startswith("127."):
            terminal.print_line(
                f"jaxdist: anyone on the network of {host} can read these runs; write --http "
                f"{server.LOOPBACK}:{port} to show them on this machine only",
                sys.stderr,
            )
        with contextlib.suppress(KeyboardInterrupt):
            listening.serve_forever()
