"""The CPU time until the first step of a deep NNX model is done, compared with plain Flax.

The model has 12 transformer blocks. Most of the time is XLA's compilation. jaxdist also has its import, its
checks, and dropout keys that differ by worker and step.
"""

import os
import subprocess
import sys
from pathlib import Path

import numpy as np

from benchmarks.harness import alternating

PROGRAM = Path(__file__).parents[1] / "programs" / "first_step.py"
ROWS = {"flax": "plain Flax", "jaxdist": "`jd.execute`"}


def measure(*, blocks: int = 12, rounds: int = 5) -> str:
    """CPU seconds of all threads, from a model that exists to the end of its first step.

    Args:
      blocks: the number of transformer blocks
      rounds: how often each program is started
    """
    variables, results = {**os.environ, "JAX_PLATFORMS": "cpu"}, {name: [] for name in ROWS}
    for number in range(rounds):
        for name in [*ROWS][:: -1 if number % 2 else 1]:
            command = [sys.executable, str(PROGRAM), name, str(blocks)]
            ran = subprocess.run(
                command, env=variables, stdout=subprocess.PIPE, text=True, check=True
            )
            results[name].append([*map(float, ran.stdout.split())])
    flax = np.array(results["flax"])[:, 0]
    lines = ["| until the first step is done | CPU seconds | traces of the loss |", "|---|---|---|"]
    for name, title in ROWS.items():
        seconds, traces = np.array(results[name]).T
        figure = alternating.scaled(float(np.median(flax)), seconds / flax)
        lines.append(f"| {title} | {figure} | {traces.max():.0f} |")
    return "\n".join(lines)
