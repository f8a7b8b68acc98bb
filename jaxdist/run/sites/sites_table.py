"""A table of the sites that train one model: their weights in the mean, delays, bytes and waiting times."""

import html
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

from rich.filesize import decimal

from jaxdist.errors import Refused
from jaxdist.run.reports.tail_metrics import STORE_SECONDS
from jaxdist.sites.folder import overview
from jaxdist.sites.folder.declarations import Guarantee
from jaxdist.sites.folder.overview import SiteStatus
from jaxdist.storage import manifest
from jaxdist.utils.terminal import printable
from jaxdist.utils.text_tables import aligned

COLUMNS = (
    *("site", "included in", "weight", "work", "steps", "late", "ignored"),
    *("rounds behind", "sent", "waited", "last update"),
)


def read_status(folder: Path, key_file: Path | None = None) -> dict[str, Any] | None:
    """Reads the status of all sites, or the read error, as JSON.

    Returns None for a run without sites.
    """
    root = None
    try:
        root = overview.find_shared_folder(folder)
        if root is None:
            return None
        parts = overview.read_statuses(
            root, now=time.time(), key=overview.find_key(root, folder, key_file)
        )
    except (OSError, Refused) as error:  # The run itself can still be shown.
        return {"folder": str(root or folder), "error": _describe_error(error)}
    return {"folder": str(root), "parts": [part._asdict() for part in parts]}


def _describe_error(error: Exception) -> str:
    if not isinstance(error, Refused):
        return manifest.summarize_error(error)
    return str(error).replace("key_file=FILE", "--key-file FILE")


def make_status_reader(
    key_file: Path | None = None,
) -> Callable[[Iterable[Path]], list[dict[str, Any]]]:
    """Returns `read(folders)`, which gives the status of each training once, and caches slow reads."""
    cache: dict[Path, tuple[float, dict[str, Any] | None]] = {}

    def read(folders: Iterable[Path]) -> list[dict[str, Any]]:
        trainings = {}
        for folder in folders:
            valid_until, status = cache.get(folder, (0.0, None))
            if time.monotonic() >= valid_until:
                status = read_status(folder, key_file)
                is_store = status is not None and "://" in status["folder"]
                lifetime = STORE_SECONDS if is_store else 0.0
                cache[folder] = (time.monotonic() + lifetime, status)
            if status:
                trainings[status["folder"]] = status
        return [*trainings.values()]

    return read


def format_table(status: dict[str, Any]) -> str:
    """Formats a status as a table. Bytes and waiting times are those of each site's last update.

    >>> first = SiteStatus(0, 9, 10, 0.75, 0, 60, 19_000, 0.04, 2.0, 0.7, 540, 540, 1, 0)
    >>> parts = [first, SiteStatus(1, 0, 10, 0.0)]
    >>> print(format_table({"folder": "gs://b/m", "parts": [part._asdict() for part in parts]}))
    sites in gs://b/m
    site     included in  weight  work  steps  late  ignored  rounds behind     sent  waited  last update
    0     9 of 10 rounds    75 %  70 %    540     1        0              0  19.0 kB   0.0 s      2 s ago
    1     0 of 10 rounds     0 %     -      -     -        -              -        -       -            -
    """
    title = printable(f"sites in {status['folder']}")
    if not status.get("parts"):
        return printable(f"{title}: {status.get('error', 'the folder has no training')}")
    sites = [SiteStatus(**part) for part in status["parts"]]
    rows = [COLUMNS, *map(_format_cells, sites)]
    if any(site.epsilon for site in sites):
        cells = ["declared privacy", *map(_format_privacy, sites)]
        rows = [(*row, cell) for row, cell in zip(rows, cells, strict=True)]
    return f"{title}\n{aligned(rows, numbers=range(1, len(COLUMNS)))}"


def format_html_section(trainings: Iterable[dict[str, Any]]) -> str:
    """Formats several statuses as a section of the HTML page; empty if there are none."""
    tables = "".join(
        f'<div class="table"><pre>{html.escape(format_table(x))}</pre></div>' for x in trainings
    )
    return f"<h2>Sites</h2>\n{tables}" if tables else ""


def _format_privacy(site: SiteStatus) -> str:
    if site.epsilon is None or site.delta is None:
        has_sent = site.counted > 0 or site.behind is not None
        return "none" if has_sent else "unknown"
    return str(Guarantee(site.epsilon, site.delta))


def _format_cells(site: SiteStatus) -> Sequence[str]:
    def format_cell(value: Any, formatter: Callable[[Any], str]) -> str:
        return "-" if value is None else formatter(value)

    return (
        str(site.job),
        f"{site.counted} of {site.rounds} rounds",
        f"{100 * site.share:.0f} %",
        format_cell(site.work, lambda work: f"{100 * work:.0f} %"),
        format_cell(site.total_steps, "{:,}".format),
        format_cell(site.late, str),
        format_cell(site.ignored, str),
        format_cell(site.behind, str),
        format_cell(site.size_bytes, decimal),
        format_cell(site.waited_seconds, "{:.1f} s".format),
        format_cell(site.seconds_ago, "{:,.0f} s ago".format),
    )
