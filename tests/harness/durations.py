"""Reads and shortens `tests/durations.json`, by which the scripts of CI choose and divide their cases."""

import json
from pathlib import Path

FILE = Path(__file__).resolve().parents[1] / "durations.json"
MIN_SECONDS = 3


def read_seconds():
    """The durations of the cases that take long."""
    return json.loads(FILE.read_text("utf-8"))


def drop_short_cases():
    """Leaves the cases that take long, in whole seconds."""
    durations = read_seconds()
    kept = {case: round(seconds) for case, seconds in durations.items() if seconds >= MIN_SECONDS}
    FILE.write_text(json.dumps(kept, indent=0, sort_keys=True) + "\n", "utf-8")
