"""The comparison with other frameworks: its programs take their turn, and unknown names install nothing."""

import doctest
import sys

import pytest

from benchmarks.harness import environments, program_process
from benchmarks.speed import frameworks
from jaxdist.errors import Refused

PROGRAM = """
import sys
sys.path.insert(0, {folder!r})
from protocol import serve
turns = []
def turn():
    print("a library prints this")
    turns.append(sum(range({work})))
serve(turn, lambda: len(turns))
"""


def started(*, work=1, source=PROGRAM):
    folder = str(frameworks.ROOT / "benchmarks" / "programs")
    source = source.format(folder=folder, work=work)
    return program_process.start([sys.executable, "-c", source], {})


@pytest.mark.medium
def test_a_program_answers_once_for_each_turn_and_then_waits():
    program = started(work=1_000_000)
    assert program_process.answer(program) == {"loss": 1.0}
    before = program_process.processor_seconds(program)
    for _ in range(5):
        assert program_process.turn(program) == {}
    assert program_process.processor_seconds(program) > before > 0
    assert frameworks.waiting([program]) < 0.1
    program_process.stop(program)
    assert program.process.returncode == 0


def test_a_program_that_fails_is_rejected_with_its_last_line():
    program = started(source="raise ValueError('no such device')")
    with pytest.raises(Refused, match="no such device"):
        program_process.answer(program)
    program_process.stop(program)


@pytest.mark.parametrize("names", [{"frameworks": ("kears",)}, {"workloads": ("mlp",)}])
def test_unknown_names_are_rejected_before_anything_is_installed(monkeypatch, names):
    monkeypatch.setattr(environments, "interpreter", lambda name: pytest.fail(f"installs {name}"))
    with pytest.raises(Refused, match="expected some of"):
        frameworks.measure(**names)


def test_every_row_has_its_program_and_environment():
    programs = frameworks.ROOT / "benchmarks" / "programs"
    for row in frameworks.ROWS:
        assert (programs / f"{row.script}.py").exists()
        assert row.environment in {"", *environments.PACKAGES}
        assert {*row.workloads} <= {*frameworks.WORKLOADS}
    assert doctest.testmod(frameworks).failed == 0
