"""`.ci/run` has every case that holds a promise, and the scripts of CI start and end cleanly."""

import os
import re
import signal
import subprocess
import sys

import pytest
from harness.further_cases import ALWAYS, WHOLE_TABLES
from promises import PROMISES
from runs import ROOT, alive, environment

FIXED_SET = re.search(
    r"^fixed_set='(.*)'$", (ROOT / ".ci" / "common.sh").read_text(), re.MULTILINE
)[1]


def collect_cases(marks, *paths):
    command = [sys.executable, "-m", "pytest", "--collect-only", "-m", marks, *paths]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode in (0, pytest.ExitCode.NO_TESTS_COLLECTED), done.stdout + done.stderr
    return [line for line in done.stdout.splitlines() if "::" in line]


@pytest.mark.medium
def test_no_guide_example_or_numpy_reference_is_left_out():
    assert not collect_cases(f"not ({FIXED_SET})", *ALWAYS), "give these cases the mark essential"


@pytest.mark.medium
def test_every_promise_has_a_case_and_runs_of_every_release_are_resumed():
    tests = {promise: f"tests/{file}::{name}" for promise, (file, name) in PROMISES.items()}
    selected = collect_cases(FIXED_SET, "tests/releases/stored", *tests.values())
    functions = {case.partition("[")[0] for case in selected}
    assert [promise for promise, test in tests.items() if test not in functions] == []

    releases = [x.parent.name for x in ROOT.glob("tests/releases/stored/*/expected.json")]
    assert releases
    for release in releases:
        assert any(release in case and "resumes" in case for case in selected), release


def test_each_table_that_runs_whole_exists():
    for table in WHOLE_TABLES:
        path, _, name = table.partition("::")
        files = [*ROOT.glob(f"{path}*")]
        assert files, table
        assert not name or f"def {name}" in files[0].read_text("utf-8"), table


@pytest.mark.slow
def test_parts_that_are_shuffled_with_different_seeds_have_each_case_once():
    files = "tests/project/test_source_tree.py", "tests/mutations", "tests/project/test_caches.py"
    split = "--splits", "2", "--splitting-algorithm", "least_duration"
    whole = collect_cases("", *files)
    first, second = (collect_cases("", *files, *split, "--group", x, "--shuffle", x) for x in "12")
    assert sorted(first + second) == sorted(whole)
    assert [first, second] != [[x for x in whole if x in part] for part in (first, second)]


@pytest.mark.parametrize("script", ["full", "run"])
@pytest.mark.parametrize("part", ["3", "0/8", "9/8", "--help"])
def test_a_wrong_part_is_rejected_before_anything_is_installed(script, part):
    done = subprocess.run([ROOT / ".ci" / script, part], capture_output=True, text=True, timeout=30)
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr.startswith(f"usage: .ci/{script} ")


@pytest.mark.parametrize(("words", "code"), [("--help", 0), ("--sead 1", 2), ("--only 61", 2)])
def test_the_options_of_mutations_are_checked_before_anything_is_installed(words, code):
    command = [ROOT / ".ci" / "mutations", *words.split()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30)
    assert done.returncode == code
    assert (done.stdout + done.stderr).startswith("usage: .ci/mutations")


# The check catches the signal and exits normally, as pytest does.
INTERRUPTED_SCRIPT = """
source .ci/common.sh
in_background "$work/log" sleep 60
check first "$0" -c 'import sys, time
try:
    print("background job", sys.argv[1], flush=True)
    time.sleep(60)
except KeyboardInterrupt:
    sys.exit(2)' $!
check second true
"""


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP])
def test_an_interrupt_ends_all_checks_and_leaves_nothing(number, tmp_path):
    with subprocess.Popen(
        ["bash", "-c", INTERRUPTED_SCRIPT, sys.executable],
        cwd=ROOT,
        env=environment(TMPDIR=str(tmp_path)),
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as script:
        line = next(line for line in script.stdout if line.startswith("background job"))
        os.killpg(script.pid, number)
        assert script.wait(timeout=30) == 128 + number
        assert "second" not in script.stdout.read()
    assert not alive(int(line.split()[-1]))
    assert not list(tmp_path.iterdir())
