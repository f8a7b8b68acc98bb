"""Chooses the cases that CI runs: at least one of every test function, and others for another commit.

    python -m pytest -m '' --rotate COMMIT        the cases that CI runs for a commit
    python -m pytest -m '' --record-durations     measures the tests that run, into `durations.json`

A function gets as many cases as fit into `--rotate-seconds`. Their time is in `durations.json`, or is guessed
from the marks of a function that is not listed there.
"""

import hashlib
import json
import os
import statistics
from collections import defaultdict
from pathlib import Path

import pytest
from ci_coverage import function_of, is_excepted

DURATIONS = Path(__file__).with_name("durations.json")
SECONDS = 0.1
GUESSES = {"slow": 10.0, "medium": 1.0}
QUICK = 0.1


def pytest_addoption(parser):
    parser.addoption("--rotate", metavar="COMMIT", help="run the cases that CI runs for a commit")
    parser.addoption("--rotate-seconds", type=float, default=SECONDS, help="for each function")
    parser.addoption("--record-durations", action="store_true", help=f"update {DURATIONS.name}")


def pytest_configure(config):
    if config.option.record_durations and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Recorder())


def chosen(cases, *, seconds, commit, allowed=SECONDS):
    """The cases of one function that are run for a commit, if each takes so many seconds."""
    order = sorted(cases, key=lambda case: hashlib.sha256(f"{commit} {case}".encode()).digest())
    return order[: max(1, int(allowed / seconds))]


def guess(item):
    """The seconds of a test whose function has not been measured."""
    return max((GUESSES.get(mark.name, QUICK) for mark in item.iter_markers()), default=QUICK)


@pytest.hookimpl(trylast=True)  # after -m and -k
def pytest_collection_modifyitems(config, items):
    commit, allowed = config.option.rotate, config.option.rotate_seconds
    if commit is None:
        return
    measured, functions = json.loads(DURATIONS.read_text("utf-8")), defaultdict(list)
    for item in items:
        functions[function_of(item.nodeid)].append(item)
    kept = set()
    for function, cases in functions.items():
        if not is_excepted(function):
            seconds = measured.get(function) or max(map(guess, cases))
            names = [case.nodeid for case in cases]
            kept.update(chosen(names, seconds=seconds, commit=commit, allowed=allowed))
    config.hook.pytest_deselected(items=[item for item in items if item.nodeid not in kept])
    items[:] = [item for item in items if item.nodeid in kept]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    """Notes the CPU time of a test and of its processes, which other load does not stretch."""
    before = sum(os.times()[:4])
    try:
        return (yield)
    finally:
        item.user_properties.append(("cpu_seconds", sum(os.times()[:4]) - before))


class Recorder:
    """Writes the mean CPU time of a case, for each parametrized function that has run."""

    def __init__(self):
        self.seconds = defaultdict(list)

    def pytest_runtest_logreport(self, report):
        if report.when == "call" and report.passed and "[" in report.nodeid:
            seconds = dict(report.user_properties)["cpu_seconds"]
            self.seconds[function_of(report.nodeid)].append(seconds)

    def pytest_sessionfinish(self):
        known = json.loads(DURATIONS.read_text("utf-8"))
        known |= {x: max(round(statistics.mean(s), 2), 0.01) for x, s in self.seconds.items()}
        DURATIONS.write_text(json.dumps(known, indent=0, sort_keys=True) + "\n", "utf-8")
