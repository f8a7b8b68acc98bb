"""Each study runs from its command, with few steps, and draws its picture."""

import os
import subprocess
import sys

import pytest
from support.source_tree import ROOT

SMALL = {
    "networks": "--workers 4 --seeds 1 --target 0.3",
    "dead_workers": "--workers 10 --seeds 1 --steps 25 --away 0.1 --dead",
    "scaling": "--workers 2 8 --strong-workers 4 --total-batch 8 --seeds 1 --target 0.3",
}


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("name", SMALL)
def test_a_study_draws_its_plot(tmp_path, name):
    picture = tmp_path / "picture.png"
    file = ROOT / "configs" / "studies" / f"{name}.py"
    command = [sys.executable, str(file), *SMALL[name].split(), "--picture", str(picture)]
    quick = {**os.environ, "JAX_DISABLE_MOST_OPTIMIZATIONS": "1"}  # no number is compared
    run = subprocess.run(command, env=quick, capture_output=True, text=True, timeout=280)
    assert run.returncode == 0, run.stderr
    assert f"drawn: {picture}\n" in run.stdout
    assert picture.read_bytes().startswith(b"\x89PNG")
