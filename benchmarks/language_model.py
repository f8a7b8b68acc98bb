"""Tokens per second and peak memory of a Llama in two processes, compared with transformers and DDP."""

import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial

import jax
import numpy as np
import psutil

import jaxdist as jd
from benchmarks import alternating, environments, program_process
from benchmarks.frameworks import AGAIN, REFERENCE, ROUNDING, Row, rate, start
from benchmarks.program_process import Program
from benchmarks.programs.workloads import LLAMA_FOLDER, LLAMA_TOKENS, WORKLOADS
from jaxdist.errors import Refused

NAME = "llama"
ROWS = (
    Row("jaxdist", REFERENCE, "", "llama_by_jaxdist", "ranks", (NAME,)),
    Row("again", AGAIN, "", "llama_by_jaxdist", "ranks", (NAME,)),
    Row("transformers with DDP", "ddp", "transformers", "llama_by_transformers", "fused", (NAME,)),
)
# What `jaxdist train` sets for itself. Both programs get it.
HUGE_PAGES = {"GLIBC_TUNABLES": "glibc.malloc.hugetlb=1"}


def measure(*, layers: int = 8, rounds: int = 5) -> str:
    """Trains the same weights on the same batches with both libraries.

    Args:
      layers: the depth of the model, whose other sizes are those of SmolLM2-135M
      rounds: how often each program is timed

    Raises:
      Refused: a program did not start, or the programs reach different losses.
    """
    with tempfile.TemporaryDirectory() as folder:
        write_model(folder, layers)
        return f"{compared(ROWS, NAME, folder, rounds=rounds)} The model has {layers} layers."


def compared(rows: Sequence[Row], workload: str, model: str, *, rounds: int) -> str:
    """The table of speed and memory of programs that train a model in turns; the last is another library."""
    programs, losses = {}, {}
    with ExitStack() as stack:
        variables = {LLAMA_FOLDER: model, **HUGE_PAGES}
        for row in rows:
            programs[row.title], losses[row.title] = start(row, workload, variables=variables)
            stack.callback(program_process.stop, programs[row.title])
        if not np.allclose([*losses.values()], losses["jaxdist"], rtol=ROUNDING):
            raise Refused(f"the programs do not compute the same: their losses are {losses}")
        turns = {title: partial(program_process.turn, x) for title, x in programs.items()}
        seconds = alternating.seconds(turns, rounds)
        peaks = {title: peak_bytes(program) for title, program in programs.items()}
    speed = rate(workload, seconds["jaxdist"]) * WORKLOADS[workload].batch * LLAMA_TOKENS
    noise = alternating.noise([np.median(seconds["jaxdist"] / seconds.pop("again"))])
    lines = ["| | tokens per second | peak memory of a process |", "|---|---|---|"]
    for title, times in seconds.items():
        figure = alternating.scaled(speed, seconds["jaxdist"] / times)
        lines.append(f"| {title} | {figure} | {peaks[title] / 1e9:.2f} GB |")
    versions = ", ".join(environments.PACKAGES[rows[-1].environment])
    return "\n".join([*lines, "", f"{noise} Versions: {versions}."])


def write_model(folder: str, layers: int) -> None:
    """Saves a model with random weights, which both libraries load."""
    model = jd.models.Llama(layers=layers)
    params = jax.jit(model.init)(jax.random.key(0), np.zeros((1, 1), np.int32))["params"]
    jd.models.save_pretrained(folder, model, params)


def peak_bytes(program: Program) -> int:
    """The largest resident memory that one of the processes of a program has had."""
    first = psutil.Process(program.process.pid)
    peaks = []
    for process in (first, *first.children(recursive=True)):
        with open(f"/proc/{process.pid}/status", encoding="utf-8") as status:
            peaks.append(1024 * int(status.read().split("VmHWM:")[1].split()[0]))
    return max(peaks)
