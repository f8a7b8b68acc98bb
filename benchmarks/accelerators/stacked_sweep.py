"""A sweep of eight small language models in one program, compared with one run after the other."""

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

CONFIG = Path(__file__).resolve().parents[2] / "configs/gpt.py"


def measure(*, steps: int = 3000) -> str:
    """The whole time of `jaxdist sweep`, without a cache of compiled programs.

    Args:
      steps: of each run
    """
    stacked = time_sweep(steps)
    one_by_one = time_sweep(steps, "--one-by-one")
    return (
        f"| eight runs of {steps:,} steps | whole time, s | relative |\n|---|--:|--:|\n"
        f"| in one program | {stacked:.1f} | 1.00 |\n"
        f"| `--one-by-one` | {one_by_one:.1f} | {one_by_one / stacked:.2f} |"
    )


def time_sweep(steps: int, *flags: str) -> float:
    """The seconds of a sweep over four learning rates and two seeds, in a new folder."""
    command = [sys.executable, "-m", "jaxdist", "sweep", CONFIG, "--seeds", "2", *flags]
    command += ["--set", "learning_rate=0.0005,0.001,0.002,0.003"]
    command += ["--steps", str(steps), "--evaluate-every", str(steps)]
    with tempfile.TemporaryDirectory() as folder:
        environment = {**os.environ, "XDG_CACHE_HOME": folder}
        environment.pop("JAX_COMPILATION_CACHE_DIR", None)
        start = time.monotonic()
        subprocess.run(command, cwd=folder, env=environment, stdout=sys.stderr, check=True)
        return time.monotonic() - start
