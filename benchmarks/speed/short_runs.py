"""The CPU time of the README's run, alone and as one of many in a sweep.

The runs of a sweep share their imports and their compiled programs. Most of what remains for each run is
tracing: of its step, its evaluations, its fingerprint and its stored model.
"""

import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import numpy as np

ROOT = Path(__file__).resolve().parents[2]
CONFIG = "configs/digits_gossip.py"


def measure(*, seeds: int = 8, rounds: int = 3, baseline: Path | None = None) -> str:
    """CPU seconds of whole commands, divided by the number of their runs.

    Args:
      seeds: of the sweep, for each of two learning rates
      rounds: how often each command is started
      baseline: another checkout of jaxdist, which takes turns with this one
    """
    sweep = ["sweep", CONFIG, "--set", "learning_rate=0.05,0.1", "--seeds", str(seeds)]
    checkouts = {"CPU seconds per run": ROOT}
    if baseline is not None:
        checkouts["baseline"] = baseline.resolve()
    lines = [f"| command | runs | {' | '.join(checkouts)} |", "|---" * (2 + len(checkouts)) + "|"]
    for words, runs in ((["train", CONFIG], 1), (sweep, 2 * seeds)):
        seconds = [[time_command(x, words) for x in checkouts.values()] for _ in range(rounds)]
        columns = np.transpose(seconds) / runs
        cells = [f"{np.median(x):.2f} ({x.min():.2f}–{x.max():.2f})" for x in columns]
        lines.append(f"| `jaxdist {words[0]}` | {runs} | {' | '.join(cells)} |")
    return "\n".join(lines)


def time_command(checkout: Path, words: Sequence[str]) -> float:
    """The CPU seconds of a command of jaxdist that trains in a new folder."""
    variables = {**os.environ, "JAX_PLATFORMS": "cpu", "PYTHONPATH": str(checkout)}
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "jaxdist", *words, "--workdir", f"{folder}/runs"]
        before = os.times()
        subprocess.run(command, cwd=checkout, env=variables, capture_output=True, check=True)
        after = os.times()
    user_seconds = after.children_user - before.children_user
    return user_seconds + after.children_system - before.children_system
