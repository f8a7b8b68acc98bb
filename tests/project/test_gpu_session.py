"""`pytest -m gpu` never passes on a CPU, and no other selection asks for a GPU."""

import os
import subprocess
import sys
from types import SimpleNamespace

import pytest
from harness import gpu_session
from runs import ROOT


@pytest.mark.parametrize(
    ("marks", "expected"),
    [
        ("gpu", True),
        ("not slow and gpu", True),
        ("", False),
        ("not gpu", False),
        ("gpu and slow or tpu", False),
    ],
)
def test_only_a_selection_of_gpu_tests_asks_for_a_gpu(marks, expected):
    config = SimpleNamespace(option=SimpleNamespace(markexpr=marks))
    assert gpu_session.is_requested(config) is expected


@pytest.mark.medium
def test_without_a_gpu_the_session_fails_with_one_line():
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-m", "gpu"],
        cwd=ROOT,
        env=os.environ | {"CUDA_VISIBLE_DEVICES": ""},
        capture_output=True,
        text=True,
    )
    assert (done.returncode, done.stdout) == (pytest.ExitCode.USAGE_ERROR, "")
    assert "ERROR: -m gpu needs an NVIDIA GPU" in done.stderr.strip().splitlines()[-1]
