"""Reads and shortens `tests/durations.json`, by which the scripts of CI choose and divide their cases."""

import json
from collections import Counter
from pathlib import Path

FILE = Path(__file__).resolve().parents[1] / "durations.json"
MIN_SECONDS = 3
LISTED_FUNCTIONS = 150


def read_seconds():
    """The durations of the cases that take long."""
    return json.loads(FILE.read_text("utf-8"))


def drop_short_cases():
    """Leaves the cases that take long, in whole seconds."""
    durations = read_seconds()
    kept = {case: round(seconds) for case, seconds in durations.items() if seconds >= MIN_SECONDS}
    FILE.write_text(json.dumps(kept, indent=0, sort_keys=True) + "\n", "utf-8")


def report_functions(reporter):
    """Lists the functions that take longest in all their cases, which `--durations` does not add up."""
    seconds = Counter()
    for reports in reporter.stats.values():
        for report in reports:
            if hasattr(report, "duration"):
                seconds[report.nodeid.partition("[")[0]] += report.duration

    reporter.section(f"slowest functions, of {seconds.total():.0f} s in all workers")
    for function, total in seconds.most_common(LISTED_FUNCTIONS):
        if total >= MIN_SECONDS:
            reporter.line(f"{total:.0f}s {function}")
