"""Serves the HTML comparison of runs while they are training."""

import hashlib
import re
import threading
import time
from collections.abc import Callable, Mapping

from jaxdist.processes.supervise.server import Response
from jaxdist.run.reports import page
from jaxdist.run.reports.comparison import Run

LEAST_SECONDS = 3.0  # The page is rebuilt at most this often,
SHARE = 0.1  # and takes at most this fraction of a core.


def live(
    read: Callable[[], Mapping[str, Run]], sites: Callable[[], str] = lambda: ""
) -> Callable[[], Response]:
    """Returns `newest()`, which gives the current page and rebuilds it only every few seconds.

    Args:
      read: `read()` returns the runs by the path of their folder, without those that have no metrics.
      sites: `sites()` returns the section with the tables of sites, in HTML.
    """
    lock, made, due = threading.Lock(), Response(b"", {}), 0.0

    def newest() -> Response:
        nonlocal made, due
        with lock:  # requests are answered in several threads
            if (begun := time.monotonic()) >= due:
                runs, section = read(), sites()
                known = [
                    (name, len(run.lines), run.lines[-1]["step"]) for name, run in runs.items()
                ]
                # A new version makes the browser reload, so the passing of time alone must not change it.
                content = known, re.sub(r"\s*[\d,]+ s ago", "", section)
                version = hashlib.sha256(repr(content).encode()).hexdigest()[:16]
                if f'"{version}"' != made.headers.get("ETag"):
                    made = _response(runs, version, section)
                ended = time.monotonic()
                due = ended + max(LEAST_SECONDS, (ended - begun) / SHARE)
            return made

    return newest


def _response(runs: Mapping[str, Run], version: str, sites: str) -> Response:
    """Builds the HTTP response for the page, with its version as the ETag."""
    rules = f"{page.policy(version)}; frame-ancestors 'none'; base-uri 'none'; form-action 'none'"
    text = page.texts(runs, version=version, sites=sites)["report.html"]
    headers = {
        "Content-Type": "text/html; charset=utf-8",
        "ETag": f'"{version}"',
        "Content-Security-Policy": rules,
    }
    return Response(text.encode("utf-8", "replace"), headers)
