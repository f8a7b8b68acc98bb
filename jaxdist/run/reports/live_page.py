"""The page of a comparison while runs go on, as the answer of a server."""

import hashlib
import threading
import time
from collections.abc import Callable, Mapping

from jaxdist.run.reports import page
from jaxdist.run.reports.comparison import Run
from jaxdist.supervise.server import Response

LEAST_SECONDS = 3.0  # the page is made at most this often
SHARE = 0.1  # and takes at most this part of the time of a core


def live(read: Callable[[], Mapping[str, Run]]) -> Callable[[], Response]:
    """Returns `newest()`, the page of runs that go on; it is made again only after some seconds.

    Args:
      read: `read()` -> the runs by the path of their folder, without those that have no metrics.
    """
    lock, made, due = threading.Lock(), Response(b"", {}), 0.0

    def newest() -> Response:
        nonlocal made, due
        with lock:  # requests are answered in several threads
            if (begun := time.monotonic()) >= due:
                runs = read()
                known = [
                    (name, len(run.lines), run.lines[-1]["step"]) for name, run in runs.items()
                ]
                version = hashlib.sha256(repr(known).encode()).hexdigest()[:16]
                if f'"{version}"' != made.headers.get("ETag"):
                    made = _response(runs, version)
                ended = time.monotonic()
                due = ended + max(LEAST_SECONDS, (ended - begun) / SHARE)
            return made

    return newest


def _response(runs: Mapping[str, Run], version: str) -> Response:
    """The page, with the version by which a browser sees that it is a new one."""
    rules = f"{page.policy(version)}; frame-ancestors 'none'; base-uri 'none'; form-action 'none'"
    text = page.texts(runs, version=version)["report.html"]
    headers = {
        "Content-Type": "text/html; charset=utf-8",
        "ETag": f'"{version}"',
        "Content-Security-Policy": rules,
    }
    return Response(text.encode("utf-8", "replace"), headers)
