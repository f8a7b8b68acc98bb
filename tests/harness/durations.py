"""Shortens `tests/durations.json`, by which pytest-split divides the cases among the parts of `.ci/full`."""

import json
from pathlib import Path

FILE = Path(__file__).resolve().parents[1] / "durations.json"
MIN_SECONDS = 3


def drop_short_cases():
    """Leaves the cases that take long, in whole seconds."""
    durations = json.loads(FILE.read_text("utf-8"))
    kept = {case: round(seconds) for case, seconds in durations.items() if seconds >= MIN_SECONDS}
    FILE.write_text(json.dumps(kept, indent=0, sort_keys=True) + "\n", "utf-8")
