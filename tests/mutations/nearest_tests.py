"""Chooses the tests that are most likely to notice a change of some lines."""

from collections import Counter, defaultdict
from pathlib import Path


def read_executed_lines(folder, files):
    """For each of these files, the lines that each test executes (`harness/executed_lines.py`)."""
    executed = {file: defaultdict(set) for file in files}
    for path in sorted(Path(folder).iterdir()):
        test, *lines = path.read_text().splitlines()
        for line in lines:
            file, _, number = line.partition(":")
            if file in executed:
                executed[file][test].add(int(number))
    return executed


def choose(lines, executed, durations, *, seconds):
    """The tests that execute one of these lines of a file, the nearest first, as many as fit into the time.

    A test is near if it is fast, and executes lines of the file that few others do. The further cases of a
    test function come later than its first. The processes of a pool are not recorded, so for lines that no
    test is known to execute, all tests of the file are candidates.
    """
    tests_of_line = Counter(line for covered in executed.values() for line in covered)
    is_recorded = any(tests_of_line[line] for line in lines)
    nearness = {
        test: sum(1 / tests_of_line[line] for line in covered) / (durations[test] + 0.5)
        for test, covered in executed.items()
        if test in durations and not (is_recorded and covered.isdisjoint(lines))
    }
    cases = Counter()
    for test in sorted(nearness, key=nearness.get, reverse=True):
        function = test.partition("[")[0]
        cases[function] += 1
        nearness[test] /= cases[function]

    chosen = []
    for test in sorted(nearness, key=nearness.get, reverse=True):
        if durations[test] <= seconds:
            chosen.append(test)
            seconds -= durations[test]
    return chosen, len(nearness)
