"""A table of the sites that train one model: their weights in the mean, delays, bytes and waiting times."""

import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

from rich.filesize import decimal

from jaxdist.errors import Refused
from jaxdist.joint import overview
from jaxdist.joint.overview import Part
from jaxdist.storage import manifest
from jaxdist.supervise.terminal import printable
from jaxdist.text_tables import aligned

STORE_SECONDS = 30.0  # between two looks at a store, whose requests cost money
HEADS = "site", "included in", "weight", "rounds behind", "steps", "sent", "waited", "last update"


def look(folder: Path) -> dict[str, Any] | None:
    """The `folder` of the jobs and their `parts`, or an `error`, as JSON; None for a run without others."""
    root = None
    try:
        if (root := overview.shared_folder(folder)) is None:
            return None
        parts = overview.parts(root, now=time.time())
    except (OSError, Refused) as error:  # the run itself can still be shown
        return {"folder": str(root or folder), "error": manifest.line(error)}
    return {"folder": str(root), "parts": [part._asdict() for part in parts]}


def following() -> Callable[[Iterable[Path]], list[dict[str, Any]]]:
    """Makes `read(folders)` -> `look` once for each training of these runs; a store is asked seldom."""
    known: dict[Path, tuple[float, dict[str, Any] | None]] = {}

    def read(folders: Iterable[Path]) -> list[dict[str, Any]]:
        trainings = {}
        for folder in folders:
            until, seen = known.get(folder, (0.0, None))
            if time.monotonic() >= until:
                seen = look(folder)
                is_store = seen is not None and "://" in seen["folder"]
                known[folder] = time.monotonic() + STORE_SECONDS * is_store, seen
            if seen:
                trainings[seen["folder"]] = seen
        return [*trainings.values()]

    return read


def text(seen: dict[str, Any]) -> str:
    """The result of `look` as a table; steps, bytes and waiting are those of each site's last update.

    >>> parts = [Part(0, 9, 10, 0.75, 0, 60, 19_000, 0.04, 2.0), Part(1, 0, 10, 0.0)]
    >>> print(text({"folder": "gs://b/m", "parts": [part._asdict() for part in parts]}))
    sites in gs://b/m
    site     included in  weight  rounds behind  steps     sent  waited  last update
    0     9 of 10 rounds    75 %              0     60  19.0 kB   0.0 s      2 s ago
    1     0 of 10 rounds     0 %              -      -        -       -            -
    """
    title = printable(f"sites in {seen['folder']}")
    if not seen.get("parts"):
        return printable(f"{title}: {seen.get('error', 'the folder has no training')}")
    rows = [_cells(Part(**part)) for part in seen["parts"]]
    return f"{title}\n{aligned([HEADS, *rows], numbers=range(1, len(HEADS)))}"


def _cells(part: Part) -> Sequence[str]:
    def known(value: Any, form: Callable[[Any], str]) -> str:
        return "-" if value is None else form(value)

    return (
        str(part.job),
        f"{part.counted} of {part.rounds} rounds",
        f"{100 * part.share:.0f} %",
        known(part.behind, str),
        known(part.steps, "{:,}".format),
        known(part.size_bytes, decimal),
        known(part.waited_seconds, "{:.1f} s".format),
        known(part.seconds_ago, "{:,.0f} s ago".format),
    )
