"""Runs work at Python's interactive prompt."""

import subprocess
import sys

import pytest


@pytest.mark.medium
@pytest.mark.processes
@pytest.mark.fresh_interpreter
def test_an_unhashable_last_result_does_not_break_the_import_and_is_kept():
    program = (
        "import sys; sys.displayhook((1, [])); "
        "import jaxdist.run.config.command_line; assert _ == (1, [])"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
