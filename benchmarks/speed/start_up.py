"""The CPU time with which a deep model starts, is read and is evaluated, compared with plain JAX.

The model is a narrow transformer in NNX, with 12 arrays in each block, on eight simulated devices. Every
figure comes from a fresh process of `benchmarks/programs/deep_model.py`, without its imports. jaxdist and the
baseline take turns, and a ratio is the median of their ratios in the rounds. The rows from
the memory on have a single round.
"""

import os
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.harness.alternating import figure

PROGRAM = Path(__file__).parents[1] / "programs" / "deep_model.py"
ARRAYS_OF_BLOCK = 12


class Row(NamedTuple):
    """Two jobs of the program.

    With `is_cached`, they use the compilation cache of their round. Unless a row `is_repeated`, only the
    first round measures it.
    """

    ours: str
    baseline: str
    unit: str = "s"
    is_cached: bool = False
    is_repeated: bool = True


# The first row fills the cache for the second.
ROWS = {
    "first step of the README's call; `jax.jit`": Row(
        "start_all_reduce", "start_plain", is_cached=True
    ),
    "the same, with a warm compilation cache": Row(
        "start_all_reduce", "start_plain", is_cached=True
    ),
    "first step of DiLoCo; a hand-written one": Row("start_diloco", "start_plain_diloco"),
    "tracing and lowering DiLoCo; data parallelism under `jax.jit`": Row(
        "lower_diloco", "lower_plain"
    ),
    "a run of 30 steps with three evaluations and saves; a loop with Orbax": Row(
        "run", "run_plain"
    ),
    "host time of `readout`; a jitted copy": Row("readout", "plain_readout", "ms", is_cached=True),
    "host time of `evaluate`; a jitted metric": Row(
        "evaluation", "plain_evaluation", "ms", is_cached=True
    ),
    "tracing and lowering int8 messages; exact ones": Row("lower_int8", "lower_exact"),
    "temporary memory of gossip among 256 workers on a star; on a ring": Row(
        "star", "ring", "MB", is_repeated=False
    ),
}
COARSE_ROWS = {
    "first step with `int8`; with exact messages": ("start_int8", "start_exact"),
    "the same with `sign`": ("start_sign", "start_exact"),
    "the same with `top_k`": ("start_top_k", "start_exact"),
    "the same with `chunked_top_k`": ("start_chunked_top_k", "start_exact"),
    "the same with `random_k`": ("start_random_k", "start_exact"),
    "the same with PowerSGD": ("start_power_sgd", "start_exact"),
    "the same with gossip on a ring": ("start_gossip", "start_exact"),
    "first step of streaming DiLoCo; of DiLoCo": ("start_streaming_diloco", "start_diloco"),
    "a run with DP-SGD; without": ("run_private", "run"),
    "a site's run of three rounds; the same DiLoCo as no site": ("run_site", "run_diloco"),
    "a resumed run of ten steps; a loop with Orbax": ("resume", "resume_plain"),
    "the first `jd.checkpoint.save`; Orbax": ("save", "save_plain"),
}
ROWS |= {name: Row(*jobs, is_repeated=False) for name, jobs in COARSE_ROWS.items()}
FACTORS = {"s": 1.0, "ms": 1e3, "MB": 1e-6}


def run_job(job: str, blocks: int, cache_folder: str | None) -> float:
    """What the program prints for a job."""
    variables = {**os.environ, "JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "8"}
    if cache_folder is not None:
        variables["JAX_COMPILATION_CACHE_DIR"] = cache_folder
        variables["JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS"] = "0"
    command = [sys.executable, str(PROGRAM), job, str(blocks)]
    result = float(subprocess.check_output(command, env=variables))
    print(f"{job}, {blocks} blocks: {result:.4g}", file=sys.stderr, flush=True)
    return result


def measure_round(blocks: int, number: int) -> list[list[float]]:
    """Our figure and the baseline's, for each row; NaN for a row that this round leaves out."""
    results = []
    run_once = cache(lambda job: run_job(job, blocks, None))
    with tempfile.TemporaryDirectory() as folder:
        for row in ROWS.values():
            figures = dict.fromkeys((row.ours, row.baseline), np.nan)
            if number == 0 or row.is_repeated:
                for job in [*figures][:: -1 if number % 2 else 1]:
                    figures[job] = run_job(job, blocks, folder) if row.is_cached else run_once(job)
            results.append([FACTORS[row.unit] * x for x in figures.values()])
    return results


def measure(*, blocks: tuple[int, ...] = (4, 42), rounds: int = 3) -> str:
    """The ratio to the baseline in each row, and in parentheses the baseline's own figure.

    Args:
      blocks: the depths of the models
      rounds: how often each program is started
    """
    columns = []
    for count in blocks:
        ours, baselines = np.transpose([measure_round(count, number) for number in range(rounds)])
        cells = zip(
            np.nanmedian(ours / baselines, 1),
            np.nanmedian(baselines, 1),
            ROWS.values(),
            strict=True,
        )
        columns.append([f"{ratio:.2f} ({figure(base)} {row.unit})" for ratio, base, row in cells])

    sizes = " | ".join(f"{ARRAYS_OF_BLOCK * count} arrays" for count in blocks)
    lines = [f"| jaxdist; the baseline | {sizes} |", "|---|" + "--:|" * len(blocks)]
    lines += [f"| {' | '.join(cells)} |" for cells in zip(ROWS, *columns, strict=True)]
    return "\n".join(lines)
