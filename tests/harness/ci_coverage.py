"""Checks that CI has run every test function, or that `not_in_ci.toml` says why it cannot.

python -m pytest ... --ledger FILE      appends which functions exist, and which cases passed
python tests/harness/ci_coverage.py FILE        fails for a function that neither passed nor is an exception
"""

import fnmatch
import json
import sys
import tomllib
from pathlib import Path

import pytest

EXCEPTIONS = tomllib.loads((Path(__file__).parents[1] / "not_in_ci.toml").read_text("utf-8"))


def function_of(nodeid):
    """The test function of a case."""
    return nodeid.partition("[")[0]


def is_excepted(function, exceptions=EXCEPTIONS):
    """Whether CI need not run a function."""
    return any(fnmatch.fnmatchcase(function, pattern) for pattern in exceptions)


def pytest_addoption(parser):
    parser.addoption("--ledger", type=Path, help="append to this file which tests exist and pass")


def pytest_configure(config):
    # With pytest-xdist only the workers collect, each of them everything, and the first is enough.
    worker = getattr(config, "workerinput", {}).get("workerid")
    if config.option.ledger and worker in (None, "gw0"):
        config.pluginmanager.register(Ledger(config.option.ledger, sees_results=worker is None))


class Ledger:
    """Appends one line of JSON to a file at the end of a session."""

    def __init__(self, file, *, sees_results):
        self.file, self.sees_results = file, sees_results
        self.collected, self.passed = set(), set()

    def pytest_itemcollected(self, item):
        self.collected.add(function_of(item.nodeid))

    def pytest_collectreport(self, report):
        if report.skipped:  # a whole module, whose functions nobody will see
            self.collected.add(f"{report.nodeid}::*")

    def pytest_runtest_logreport(self, report):
        if self.sees_results and report.when == "call" and report.passed:
            self.passed.add(report.nodeid)

    @pytest.hookimpl(tryfirst=True)
    def pytest_sessionfinish(self):
        entry = {"collected": sorted(self.collected), "passed": sorted(self.passed)}
        with self.file.open("a", encoding="utf-8") as ledger:
            print(json.dumps(entry), file=ledger)


def complaints(collected, passed, exceptions=EXCEPTIONS):
    """The functions that CI has missed, and the exceptions that name no function."""
    missed = [
        f"{function}: no case passed; let CI run it, or give the reason in tests/not_in_ci.toml"
        for function in sorted(collected - {*map(function_of, passed)})
        if not is_excepted(function, exceptions)
    ]
    return missed + [
        f"{pattern}: no test has this name; remove it from tests/not_in_ci.toml"
        for pattern in exceptions
        if not fnmatch.filter(collected, pattern)
    ]


def read(file):
    """The functions that were collected, and the cases that have passed."""
    entries = [json.loads(line) for line in Path(file).read_text("utf-8").splitlines()]
    return [{x for entry in entries for x in entry[key]} for key in ("collected", "passed")]


def main(file):
    """Prints what the ledger shows, and returns the exit code."""
    collected, passed = read(file)
    wrong, ran = complaints(collected, passed), {*map(function_of, passed)}
    summary = f"{len(ran)} of {len(collected)} test functions ran, in {len(passed)} cases"
    print(*wrong, f"{summary}; {sum(map(is_excepted, collected - ran))} are exceptions", sep="\n")
    return int(bool(wrong))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
