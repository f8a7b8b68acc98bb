"""The time and the memory of a step of DP-SGD, compared with Opacus.

Ghost clipping, which never forms the gradient of an example, is faster for the MLP; `jax-privacy` does not
have it. jaxdist sums eight draws of noise for each parameter, and Opacus by default takes one.
"""

import sys
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Literal

import numpy as np

from benchmarks.harness import alternating, environments, program_process
from benchmarks.language_models.language_model import peak_bytes
from benchmarks.programs.private_workloads import WORKLOADS
from jaxdist.utils.arguments import check_choice
from jaxdist.utils.timing import time_in_turns

PROGRAMS = Path(__file__).parents[1] / "programs"


def measure(*, models: tuple[str, ...] = tuple(WORKLOADS), rounds: int = 9) -> str:
    """Times the programs in turn.

    Args:
      models: the rows of the table
      rounds: how often each program is timed
    """
    ours = [sys.executable, str(PROGRAMS / "private_by_jaxdist.py")]
    theirs = [environments.interpreter("opacus"), str(PROGRAMS / "private_by_opacus.py")]
    lines = [
        "| model | parameters | batch | jaxdist | Opacus | Opacus with ghost clipping |",
        "|---" * 6 + "|",
    ]
    ratios = []
    for name in models:
        check_choice("models", name, Literal[*WORKLOADS])
        work, programs, sizes = WORKLOADS[name], {}, set()
        with ExitStack() as stack:
            for mode, command in {
                "jaxdist": ours,
                "hooks": theirs,
                "ghost": theirs,
                "again": ours,
            }.items():
                programs[mode] = program_process.start([*command, name, mode], {})
                stack.callback(program_process.stop, programs[mode])
                # Losses differ by their noise, so the programs answer with their numbers of parameters.
                sizes.add(program_process.answer(programs[mode])["loss"])
            seconds = time_in_turns(
                {k: partial(program_process.turn, x) for k, x in programs.items()}, rounds
            )
            peaks = {mode: peak_bytes(program) for mode, program in programs.items()}
        (size,), first = sizes, seconds["jaxdist"]
        ratios.append(np.median(seconds.pop("again") / first))
        milliseconds = 1e3 * np.median(first) / work.steps
        cells = [
            f"{alternating.scaled(milliseconds, x / first)} ms, {peaks[mode] / 1e6:,.0f} MB"
            for mode, x in seconds.items()
        ]
        lines.append(f"| {name} | {size:,.0f} | {work.batch} | {' | '.join(cells)} |")
    versions = ", ".join(environments.PACKAGES["opacus"])
    return "\n".join([*lines, "", f"{alternating.noise(ratios)} Versions: {versions}."])
