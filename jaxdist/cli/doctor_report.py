"""The results of jaxdist doctor, and their Markdown without the names of hosts, users or paths."""

import contextlib
import getpass
import os
import re
import socket
import tempfile
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

from jaxdist.processes.lifecycle import tracebacks

Check = tuple[str, Callable[[], str]]  # a name, and a function that returns the result
Sections = Mapping[str, Mapping[str, str]]  # the results by their title and their name

FAILED = "FAILED"
NOT_TRIED = "not tried"
PRIVATE_ROWS = {"JAX_COORDINATOR_ADDRESS", "port", "free disk", "run folder", "data sets", "  in"}
PRIVATE_PATTERNS = (
    r"""(?<!\w)(['"])[^'"]*/[^'"]*\1""",  # a path in quotes, which may have spaces
    r"[^\s=]*[/@][^\s;,]*",  # a path, a URL or an account
    r"\b\d+(\.\d+){3}(:\d+)?",  # an IPv4 address
    r"(?<![\w:])[0-9a-f]{0,4}(:[0-9a-f]{0,4}){2,7}(?![\w:])",  # an IPv6 address
    r"[\w.-]+:\d{2,5}\b",  # a host with its port
    r"\b[\w-]+(\.[\w-]+)+\.[a-z]{2,}\b",  # a host with its domain
)
REMOVED = "[removed]"


def list_private_names(*folders: Path) -> list[str]:
    """The names of this host, its user, their usual folders and some others."""
    names = [socket.gethostname().partition(".")[0], os.path.expanduser("~"), *map(str, folders)]
    for find_name in (getpass.getuser, tempfile.gettempdir, os.getcwd):
        with contextlib.suppress(KeyError, OSError):  # A container may lack each of them.
            names.append(find_name())
    buckets = re.findall(r"://([^/\s]+)", " ".join(names))
    return [name for name in names + buckets if name.strip("./")]


def redact(text: str, names: Iterable[str]) -> str:
    """Removes some names from a text, and whatever looks like a path, an address or a secret.

    >>> redact("ada cannot read /data/x on 10.0.0.7:8476 with adam", ["ada"])
    '[removed] cannot read [removed] on [removed] with adam'
    """
    text = tracebacks.redact_secrets(text)
    for name in sorted(names, key=len, reverse=True):
        with_domain = rf"(?<![^\W_]){re.escape(name)}(?![^\W_])(\.[\w-]+)*"
        text = re.sub(with_domain, REMOVED, text, flags=re.IGNORECASE)
    for pattern in PRIVATE_PATTERNS:
        text = re.sub(pattern, REMOVED, text)
    return text


def list_names(sections: Sections, outcome: str) -> list[str]:
    """The names of the checks with an outcome, which is `FAILED` or `NOT_TRIED`."""
    rows = [row for section in sections.values() for row in section.items()]
    return [name for name, result in rows if result.startswith(f"{outcome}:")]


def summarize(sections: Sections) -> str:
    """Says which checks have failed, and which were left out."""
    failed = list_names(sections, FAILED)
    summary = f"{FAILED}: {', '.join(failed)}" if failed else "all checks passed"
    skipped = list_names(sections, NOT_TRIED)
    if skipped:
        summary += f"; {NOT_TRIED}: {', '.join(skipped)}"
    return summary


def format_markdown(sections: Sections, summary: str, *, private_names: list[str]) -> str:
    """A table for each section."""
    lines = ["# jaxdist doctor", "", f"Result: {summary}."]
    for title, section in sections.items():
        lines += ["", f"## {title}", "", "| name | result |", "|---|---|"]
        for name, result in section.items():
            if name in PRIVATE_ROWS:
                continue
            # Other rows have only jaxdist's own words, and versions that may look like addresses.
            if name in os.environ or result.startswith((FAILED, f"{NOT_TRIED}:", "none:")):
                result = redact(result, private_names)
            cell = re.sub(r"[|<*`\\]", r"\\\g<0>", " ".join(result.split()))
            lines.append(f"| {name} | {cell} |")
    return "\n".join([*lines, ""])
