"""Speed and peak memory of `Llama` and `GPT` with one core for each process, compared with transformers.

Both programs load the same random weights, and train on 4 rows of 256 tokens per step, with AdamW in float32
and one core for each process. transformers uses its fused attention, GELU and AdamW. The benchmark fails
unless both reach the same loss.

- Each timed step follows an untimed one of the same program. A ratio is the median of the rounds, with its
  quartiles.
- The share of plain products compares the model's FLOP/s with those of PyTorch's products of 1024 x 1024
  matrices in the same round.
"""

import os
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, NamedTuple

import jax
import numpy as np
import psutil

import jaxdist as jd
from benchmarks.harness import alternating, environments, program_process
from benchmarks.harness.program_process import Program
from benchmarks.programs.workloads import (
    LLAMA_FOLDER,
    LLAMA_TOKENS,
    PRODUCT_SIDE,
    PRODUCTS,
    WORKLOADS,
)
from benchmarks.speed.frameworks import REFERENCE, ROUNDING, Row, known, rate, start
from jaxdist.errors import Refused

NAME = "llama"
SMALL: dict[str, Any] = {"vocabulary": 256, "context": LLAMA_TOKENS, "layers": 4}
MODELS = {
    "llama-256": jd.models.Llama(width=256, hidden=768, heads=4, kv_heads=2, **SMALL),
    "llama-576": jd.models.Llama(**SMALL),
    "gpt-256": jd.models.GPT(width=256, heads=4, **SMALL),
    "gpt-576": jd.models.GPT(width=576, heads=9, **SMALL),
    "smollm2-4": jd.models.Llama(layers=4),
    "smollm2": jd.models.Llama(),
}
ROWS = (
    Row("jaxdist", REFERENCE, "", "llama_by_jaxdist", "ranks", (NAME,)),
    Row("transformers", "ddp", "transformers", "llama_by_transformers", "fused", (NAME,)),
)
PLAIN_PRODUCTS = Row("products", "torch", "transformers", "products_by_torch", "plain", (NAME,))
HEAD = (
    "| model | tokens per second | relative to transformers | share of plain products (%) "
    "| peak memory of a process (GB) |\n|---|--:|---|---|---|"
)


class Measured(NamedTuple):
    """The seconds of each round and the peak memory in bytes, by the title of a program."""

    seconds: dict[str, np.ndarray]
    peaks: dict[str, int]


def measure(
    *,
    models: tuple[str, ...] = (*MODELS,),
    processes: int = 1,
    rounds: int = 11,
    layers: int | None = None,
) -> str:
    """Trains the same weights on the same batches with both libraries.

    Args:
      models: llama-256, llama-576, gpt-256, gpt-576, smollm2-4, smollm2
      processes: how many share a batch
      rounds: how often each program is timed; a third as often for smollm2
      layers: replaces the depth of the models

    Raises:
      Refused: a program did not start, or the programs reach different losses.
    """
    known("--models", models, MODELS)
    lines = [HEAD]
    product_rates = []
    with ExitStack() as stack:
        cores = os.sched_getaffinity(0)
        stack.callback(os.sched_setaffinity, 0, cores)
        os.sched_setaffinity(0, sorted(cores)[-processes:])
        products, _ = start(PLAIN_PRODUCTS, NAME, processes)
        stack.callback(program_process.stop, products)
        others = {"products": partial(program_process.turn, products)}

        for name in models:
            model = MODELS[name].clone(layers=layers or MODELS[name].layers)
            folder = stack.enter_context(tempfile.TemporaryDirectory())
            write_model(folder, model)
            measured = time_in_turns(
                ROWS,
                NAME,
                variables={LLAMA_FOLDER: folder},
                rounds=-(-rounds // 3) if name == "smollm2" else rounds,
                workers=processes,
                others=others,
            )
            rates = processes * PRODUCTS * 2 * PRODUCT_SIDE**3 / measured.seconds["products"]
            product_rates.append(np.median(rates) / 1e9)
            lines.append(f"| {name} | {describe(model, measured, rates)} |")
            print(lines[-1], file=sys.stderr, flush=True)

    machine = (
        f"Plain products reached {min(product_rates):.0f} to {max(product_rates):.0f} GFLOP/s."
    )
    versions = ", ".join(environments.PACKAGES["transformers"])
    return "\n".join([*lines, "", f"{machine} Versions: {versions}."])


def describe(model: Any, measured: Measured, product_rates: np.ndarray) -> str:
    """The cells with the figures of a model; a pair has those of jaxdist and of transformers."""
    seconds = measured.seconds
    tokens = WORKLOADS[NAME].batch * LLAMA_TOKENS
    least_seconds = WORKLOADS[NAME].steps * tokens * count_flops_per_token(model) / product_rates
    cells = [
        alternating.figure(tokens * rate(NAME, seconds["jaxdist"])),
        alternating.describe_ratios(seconds["transformers"] / seconds["jaxdist"]),
        " / ".join(f"{100 * np.median(least_seconds / seconds[x.title]):.0f}" for x in ROWS),
        " / ".join(f"{measured.peaks[x.title] / 1e9:.2f}" for x in ROWS),
    ]
    return " | ".join(cells)


def count_flops_per_token(model: Any) -> int:
    """The operations of both passes: dense layers, logits, and the unmasked half of the attention."""
    blocks = trace_parameters(model)["blocks"].values()
    weights = sum(layer["kernel"].size for layer in blocks if "kernel" in layer)
    return 6 * (weights + model.width * (model.vocabulary + model.layers * LLAMA_TOKENS))


def time_in_turns(
    rows: Sequence[Row],
    workload: str,
    *,
    variables: Mapping[str, str],
    rounds: int,
    workers: int | None = None,
    others: Mapping[str, Callable[[], Any]] | None = None,
) -> Measured:
    """Starts programs that must reach the same loss, and times them in turns with some other functions."""
    programs = {}
    losses = {}
    with ExitStack() as stack:
        for row in rows:
            programs[row.title], losses[row.title] = start(row, workload, workers, variables)
            stack.callback(program_process.stop, programs[row.title])
        if not np.allclose([*losses.values()], losses["jaxdist"], rtol=ROUNDING):
            raise Refused(f"the programs do not compute the same: their losses are {losses}")
        turns = {title: partial(program_process.turn, x) for title, x in programs.items()}
        seconds = alternating.seconds_when_warm({**turns, **(others or {})}, rounds)
        return Measured(seconds, {title: peak_bytes(x) for title, x in programs.items()})


def trace_parameters(model: Any) -> Any:
    """The shapes of a model's parameters."""
    return jax.eval_shape(model.init, jax.random.key(0), np.zeros((1, 1), np.int32))["params"]


def draw_parameters(model: Any) -> Any:
    """Random weights, and norms that scale by about one."""
    generator = np.random.default_rng(0)

    def draw(path: Any, leaf: Any) -> np.ndarray:
        mean = 1 if path[-1].key == "scale" else 0
        return mean + 0.02 * generator.standard_normal(leaf.shape, np.float32)

    return jax.tree.map_with_path(draw, trace_parameters(model))


def write_model(folder: str, model: Any) -> None:
    """Saves a model with random weights, which both libraries load."""
    jd.models.save_pretrained(folder, model, draw_parameters(model))


def peak_bytes(program: Program) -> int:
    """The largest resident memory that one of the processes of a program has had."""
    first = psutil.Process(program.process.pid)
    peaks = []
    for process in (first, *first.children(recursive=True)):
        with open(f"/proc/{process.pid}/status", encoding="utf-8") as status:
            peaks.append(1024 * int(status.read().split("VmHWM:")[1].split()[0]))
    return max(peaks)
