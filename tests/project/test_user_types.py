"""pyright accepts the examples, the tutorial and the walkthroughs, and knows the type of a user's model."""

import os
import subprocess
import sys

import pytest
from support.source_tree import ROOT
from user_programs import write_programs


@pytest.mark.slow  # .ci/run checks these programs in one call with the package, which is faster.
def test_pyright_accepts_the_programs_of_users(tmp_path):
    write_programs(tmp_path)
    command = [
        sys.executable,
        "-m",
        "pyright",
        "--pythonpath",
        sys.executable,
        "examples",
        tmp_path,
    ]
    # Without this variable, the wrapper would ask the package index for a newer version.
    environment = os.environ | {"PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"}
    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
