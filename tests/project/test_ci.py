"""CI runs a case of every test function, and fails if it has missed one."""

import json
import subprocess
import sys

import pytest
import runs
from harness import ci_coverage, rotation

CASES = [f"test_a.py::test_b[{number}]" for number in range(40)]


def test_a_seed_chooses_the_same_cases_again_and_all_cases_get_their_turn():
    def chosen(seed):
        return rotation.chosen(CASES, seconds=rotation.SECONDS / 4, seed=seed)

    assert len(chosen("a")) == 4
    assert chosen("a") == rotation.chosen(CASES[::-1], seconds=rotation.SECONDS / 4, seed="a")
    assert {case for seed in range(200) for case in chosen(seed)} == {*CASES}


def test_a_slow_function_keeps_one_case_and_a_quick_one_all():
    assert len(rotation.chosen(CASES, seconds=500, seed="a")) == 1
    assert len(rotation.chosen(CASES, seconds=0.001, seed="a")) == len(CASES)


def test_functions_take_turns_on_the_newest_versions_and_those_of_checkpoints_always_run_there():
    def turns(function, **given):
        return sum(rotation.needs_newest(function, seed=seed, **given) for seed in range(400))

    assert 30 < turns("tests/a/test_a.py::test_b") < 70
    assert 70 < turns("tests/processes/test_a.py::test_b", processes=True) < 130
    assert turns("tests/checkpoint/test_a.py::test_b", has_passed=True) == 400
    assert turns("tests/a/test_a.py::test_a_killed_run_continues") == 400


def ran_after_thirty_have_passed(tmp_path, *more):
    """Forty test functions, and those of them that pytest runs if the first thirty have passed."""
    names = [f"test_{number}" for number in range(40)]
    (tmp_path / "test_some.py").write_text("".join(f"def {name}(): pass\n" for name in names))
    functions = [f"test_some.py::{name}" for name in names]
    (tmp_path / "before").write_text(json.dumps({"collected": functions, "passed": functions[:30]}))
    options = ["-pharness.ci_coverage", "-pharness.rotation", "--rotate", "abc", "--ledger=ledger"]
    subprocess.run(
        [sys.executable, "-m", "pytest", *options, "--passed=before", *more],
        cwd=tmp_path,
        env=runs.environment(PYTHONPATH=str(runs.ROOT / "tests")),
        check=True,
    )
    return functions, ci_coverage.read(tmp_path / "ledger")[1]


@pytest.mark.medium
def test_only_functions_that_have_passed_are_left_out(tmp_path):
    functions, ran = ran_after_thirty_have_passed(tmp_path)
    assert ran == {*functions[30:]}


@pytest.mark.medium
def test_the_oldest_versions_run_what_has_not_passed_and_is_not_left_to_the_newest(tmp_path):
    functions, ran = ran_after_thirty_have_passed(tmp_path, "--oldest")
    assert 0 < len(ran) < 10
    assert ran == {x for x in functions[30:] if not rotation.needs_newest(x, seed="abc")}


def test_every_exception_has_one_of_the_three_reasons():
    reasons = {reason.partition(":")[0] for reason in ci_coverage.EXCEPTIONS.values()}
    assert reasons <= {"root", "compiler", "an hour"}


def test_an_exception_excuses_only_its_functions_and_must_name_one():
    collected, exceptions = {"a.py::test_x", "b.py::test_y"}, {"b.py::*": "root"}
    assert not ci_coverage.complaints(collected, {"a.py::test_x[1]"}, exceptions)
    (missed,) = ci_coverage.complaints(collected, set(), exceptions)
    assert missed.startswith("a.py::test_x: no case passed")
    (stale,) = ci_coverage.complaints({"a.py::test_x"}, {"a.py::test_x"}, exceptions)
    assert stale.startswith("b.py::*: no test has this name")


SUITE = """
import pytest

@pytest.mark.parametrize("number", range(50))
def test_rotated(number): pass
def test_skipped(): pytest.skip("something is not installed")
def test_deselected(): pass
"""


@pytest.mark.medium
@pytest.mark.parametrize("workers", ["0", "2"])
def test_functions_that_are_skipped_or_deselected_fail_the_check(tmp_path, capsys, workers):
    (tmp_path / "test_some.py").write_text(SUITE)
    (tmp_path / "test_optional.py").write_text("import pytest\npytest.importorskip('not_there')")
    options = [
        "-pharness.ci_coverage",
        "-pharness.rotation",
        "--rotate",
        "abc",
        "--ledger=ledger",
        "-k",
    ]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options, "not deselected", "-n", workers],
        cwd=tmp_path,
        env=runs.environment(PYTHONPATH=str(runs.ROOT / "tests")),
        capture_output=True,
        text=True,
    )
    assert f"{int(rotation.SECONDS / rotation.QUICK)} passed" in done.stdout, done.stdout
    assert ci_coverage.main(tmp_path / "ledger") == 1
    lines = capsys.readouterr().out.splitlines()
    assert [line.split(": ")[0] for line in lines if "no case passed" in line] == [
        "test_optional.py::*",
        "test_some.py::test_deselected",
        "test_some.py::test_skipped",
    ]
