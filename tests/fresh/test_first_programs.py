"""Short programs of users are right as the first thing in an interpreter, with JAX's own defaults."""

import subprocess
import sys
from pathlib import Path

import pytest
import runs

PROGRAMS = sorted(Path(__file__).with_name("programs").glob("*.py"))


@pytest.mark.essential
@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.fresh_interpreter
@pytest.mark.optimized
@pytest.mark.parametrize("program", PROGRAMS, ids=lambda path: path.stem)
def test_a_program_is_right_in_a_fresh_interpreter(program, tmp_path):
    environment = runs.environment(JAX_NUM_CPU_DEVICES="8", NPROC="16")
    command = [sys.executable, program]
    ran = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert ran.stdout == "OK\n", ran.stderr
