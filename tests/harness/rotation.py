"""Chooses the cases that CI runs: at least one of every test function, and others for another seed.

    python -m pytest -m '' --rotate SEED          the cases that CI runs if `.ci/seed` has this number
    python -m pytest -m '' --record-durations     measures the tests that run, into `durations.json`

A function gets as many cases as fit into `--rotate-seconds`. Their time is in `durations.json`, or is guessed
from the marks of a function that is not listed there.

Most functions run only on the oldest versions, which compile faster. `--oldest` leaves out the functions that
run on the newest versions in any case. `--passed LEDGER` leaves out those of which a case has passed, unless
they must run on the newest versions.
"""

import hashlib
import json
import os
import re
import statistics
from collections import defaultdict
from pathlib import Path

import pytest

from harness.ci_coverage import function_of, is_excepted, read

DURATIONS = Path(__file__).parents[1] / "durations.json"
SECONDS = 0.1
GUESSES = {"slow": 10.0, "medium": 1.0}
QUICK = 0.1
# One function in so many runs on the newest versions; the seed chooses which.
TURNS, PROCESS_TURNS = 8, 4
# These break first with a new version: kills, checkpoints, and what reads JAX's own lists.
ALWAYS_AGAIN = re.compile(
    r"^tests/(checkpoint|lifecycle|processes|releases|storage|supervise)/"
    r"|test_primitives|kill|checkpoint|restor|resum"
    r"|test_long_runs"  # the oldest JAX runs these loops at less than half the speed
)


def pytest_addoption(parser):
    parser.addoption("--rotate", metavar="SEED", help="run the cases that CI runs for a seed")
    parser.addoption("--rotate-seconds", type=float, default=SECONDS, help="for each function")
    parser.addoption("--passed", type=Path, metavar="LEDGER", help="skip most that passed there")
    parser.addoption("--oldest", action="store_true", help="skip what the newest versions run")
    parser.addoption("--record-durations", action="store_true", help=f"update {DURATIONS.name}")


def pytest_configure(config):
    if config.option.record_durations and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Recorder())


def chosen(cases, *, seconds, seed, allowed=SECONDS):
    """The cases of one function that are run for a seed, if each takes so many seconds."""
    order = sorted(cases, key=lambda case: hashlib.sha256(f"{seed} {case}".encode()).digest())
    return order[: max(1, int(allowed / seconds))]


def needs_newest(function, *, seed, processes=False, has_passed=False):
    """Whether a function must run on the newest versions. One that has passed takes no turn there."""
    if not processes and ALWAYS_AGAIN.search(function):
        return True
    number = hashlib.sha256(f"{seed} versions {function}".encode()).digest()[0]
    return not has_passed and number % (PROCESS_TURNS if processes else TURNS) == 0


def guess(item):
    """The seconds of a test whose function has not been measured."""
    return max((GUESSES.get(mark.name, QUICK) for mark in item.iter_markers()), default=QUICK)


@pytest.hookimpl(trylast=True)  # after -m and -k
def pytest_collection_modifyitems(config, items):
    seed, allowed = config.option.rotate, config.option.rotate_seconds
    if seed is None:
        return
    measured, functions = json.loads(DURATIONS.read_text("utf-8")), defaultdict(list)
    for item in items:
        functions[function_of(item.nodeid)].append(item)
    kept = set()
    passed = {*map(function_of, read(config.option.passed)[1])} if config.option.passed else set()
    for function, cases in functions.items():
        processes = any(case.get_closest_marker("processes") for case in cases)
        if needs_newest(function, seed=seed, processes=processes, has_passed=function in passed):
            is_due = not config.option.oldest
        else:
            is_due = function not in passed
        if is_due and not is_excepted(function):
            seconds = measured.get(function) or max(map(guess, cases))
            names = [case.nodeid for case in cases]
            kept.update(chosen(names, seconds=seconds, seed=seed, allowed=allowed))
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
