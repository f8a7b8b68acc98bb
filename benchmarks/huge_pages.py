"""Steps on a CPU with the huge pages that `jaxdist train` asks for, and without."""

import os
import sys
from contextlib import ExitStack
from functools import partial
from pathlib import Path

os.environ.setdefault("JAX_PLATFORMS", "cpu")

import numpy as np

from benchmarks import alternating, program_process
from jaxdist.cli.huge_pages import ENABLED, TUNABLE, VARIABLE, left_to_programs
from jaxdist.errors import Refused

ROOT = Path(__file__).resolve().parents[1]
PROGRAM = ROOT / "benchmarks" / "programs" / "by_config.py"
STEPS = 20  # in a round


def measure(
    *,
    configs: tuple[str, ...] = (
        *("gpt_all_reduce", "generation --algorithm gossip", "detection", "vision_all_reduce"),
    ),
    rounds: int = 15,
) -> str:
    """Steps per second with and without huge pages.

    Args:
      configs: names of files in configs/, with their options
      rounds: how often each is timed
    """
    if not left_to_programs():
        raise Refused(f"{ENABLED} leaves no choice to programs: this needs madvise there")
    rows = []
    for config in configs:
        name, *options = config.split()
        file = ROOT / "configs" / f"{name}.py"
        command = [sys.executable, str(PROGRAM), str(STEPS), str(file), *options]
        with ExitStack() as stack:
            turns = {}
            for pages in ("0", "1"):
                variables = {VARIABLE: f"{TUNABLE}={pages}", "PYTHONPATH": str(ROOT)}
                program = program_process.start(command, variables)
                stack.callback(program_process.stop, program)
                program_process.answer(program)
                turns[pages] = partial(program_process.turn, program)
            seconds = alternating.seconds(turns, rounds)
        speed = STEPS / float(np.median(seconds["0"]))
        huge = alternating.scaled(speed, seconds["0"] / seconds["1"])
        rows.append(f"| {config} | {alternating.figure(speed)} | {huge} |")
    return "\n".join(["| steps per second | pages of 4 kB | huge pages |", "|---" * 3 + "|", *rows])
