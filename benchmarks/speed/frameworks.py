"""Compares jaxdist with other frameworks on the same batches and parameters, each in its own process.

- `mlp-32`: an MLP (784-64-10) with Adam, on 32 examples.
- `convnet`: 3x3 convolutions of 16 and 32 channels, with Adam, on 64 images of 28x28 pixels.
- `gossip`: SGD; each worker averages its MLP with one other worker in every step.
- `diloco`: Adam, with an outer step every 50 steps.
- `fedavg`: SGD on 64 clients, whose MLPs are averaged every 10 steps.

All programs take the same steps in float32 from the same parameters and batches, each as its documentation
recommends. Here jaxdist has all workers on one CPU device and sends nothing.

Keras does not allow `steps_per_execution` under a `MirroredStrategy`.
"""

import sys
import time
from collections.abc import Collection, Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.harness import alternating, environments, program_process
from benchmarks.harness.program_process import Program
from benchmarks.programs.workloads import WORKLOADS
from jaxdist.errors import Refused
from jaxdist.utils.timing import time_in_turns

ROOT = Path(__file__).resolve().parents[2]
ADAM = "mlp-32", "mlp-512", "mlp-4096", "convnet"
TOGETHER = (*ADAM, "gpt", "fedavg")
REFERENCE, AGAIN = "jaxdist", "again"


class Row(NamedTuple):
    """A program of the tables.

    Attributes:
      title: what the reader sees.
      framework: what `--frameworks` selects.
      environment: a key of `environments.PACKAGES`, or empty for the one of this process.
      script: in benchmarks/programs.
      variant: the last argument of the script.
      workloads: those that it can do.
    """

    title: str
    framework: str
    environment: str
    script: str
    variant: str
    workloads: Collection[str]


ROWS = (
    Row("jaxdist, `trainer.step`", REFERENCE, "", "by_jaxdist", "step", (*ADAM, "gpt")),
    Row("the same, timed again", AGAIN, "", "by_jaxdist", "step", (*ADAM, "gpt")),
    Row("jaxdist, `trainer.steps`", REFERENCE, "", "by_jaxdist", "steps", TOGETHER),
    Row("the same, timed again", AGAIN, "", "by_jaxdist", "steps", ("fedavg",)),
    Row("PyTorch, one process, fused Adam", "torch", "torch", "by_ddp", "alone", (*ADAM, "gpt")),
    Row("Keras `fit`, MirroredStrategy", "keras", "keras", "by_keras", "mirrored", ADAM),
    Row(
        "Keras `fit`, one device, `steps_per_execution`",
        "keras",
        "keras",
        "by_keras",
        "steps",
        ADAM,
    ),
    Row("FedJAX", "fedjax", "fedjax", "by_fedjax", "jit", ("fedavg",)),
)
FRAMEWORKS = tuple(
    dict.fromkeys(row.framework for row in ROWS if row.framework not in (REFERENCE, AGAIN))
)
QUIET = {
    "JAX_PLATFORMS": "cpu",
    "TF_CPP_MIN_LOG_LEVEL": "2",
}
# Losses that differ by less are the same but for rounding.
ROUNDING = 1e-3
# So much of a core may be used by a program while others are timed.
BUSY = 0.1


def known(option: str, names: Collection[str], every: Collection[str]) -> None:
    """Refuses a name that does not exist.

    >>> known("--frameworks", ["ddp", "kears"], ["ddp", "keras"])
    Traceback (most recent call last):
      ...
    jaxdist.Refused: --frameworks kears: expected some of ddp, keras
    """
    unknown = [name for name in names if name not in every]
    if unknown:
        raise Refused(f"{option} {' '.join(unknown)}: expected some of {', '.join(every)}")


def command(row: Row, workload: str, workers: int | None = None) -> list[str]:
    """The command line of a program; makes its environment if there is none."""
    python = environments.interpreter(row.environment) if row.environment else sys.executable
    return [
        python,
        str(ROOT / "benchmarks" / "programs" / f"{row.script}.py"),
        workload,
        row.variant,
        *([] if workers is None else [str(workers)]),
    ]


def start(
    row: Row, workload: str, workers: int | None = None, variables: Mapping[str, str] | None = None
) -> tuple[Program, float]:
    """A program that has taken its first turn, and its loss after that."""
    print(f"{workload}: starting {row.title}", file=sys.stderr, flush=True)
    # Another framework must not find jaxdist, nor what else this process can import.
    path = "" if row.environment else str(ROOT)
    environment = {**QUIET, "PYTHONPATH": path, **(variables or {})}
    program = program_process.start(command(row, workload, workers), environment)
    try:
        return program, program_process.answer(program)["loss"]
    except Refused:
        program_process.stop(program)
        raise


def waiting(programs: Collection[Program]) -> float:
    """The most processor seconds that a program uses in a second in which all of them wait."""
    before = [program_process.processor_seconds(program) for program in programs]
    time.sleep(1)
    after = [program_process.processor_seconds(program) for program in programs]
    return max(np.subtract(after, before))


class Timed(NamedTuple):
    """Programs that took their turns.

    Attributes:
      seconds: of each round, by the title of the program; the first program is jaxdist.
      losses: after a turn; for a program that did not start, why.
      busy: the most that a program used of a core while all waited.
    """

    seconds: dict[str, np.ndarray]
    losses: dict[str, float | str]
    busy: float


def timed(
    workload: str,
    rows: Collection[Row],
    rounds: int,
    *,
    workers: int | None = None,
    variables: Mapping[str, str] | None = None,
) -> Timed:
    """Starts programs, and times them in turns.

    Args:
      workload: a key of `WORKLOADS`.
      rows: the programs.
      rounds: how often each is timed.
      workers: the number of workers; None: that of the workload.
      variables: further environment variables of the programs.
    """
    programs: dict[str, Program] = {}
    losses: dict[str, float | str] = {}
    with ExitStack() as stack:
        for row in rows:
            try:
                programs[row.title], losses[row.title] = start(row, workload, workers, variables)
            except Refused as error:
                losses[row.title] = f"not measured: {error}"
                continue
            stack.callback(program_process.stop, programs[row.title])
        print(f"{workload}: measuring", file=sys.stderr, flush=True)
        busy = waiting(programs.values())
        turns = {title: partial(program_process.turn, x) for title, x in programs.items()}
        return Timed(time_in_turns(turns, rounds), losses, busy)


def rate(workload: str, seconds: np.ndarray) -> float:
    """The median steps per second.

    >>> rate("mlp-4096", np.array([0.5]))
    40.0
    """
    work = WORKLOADS[workload]
    return work.steps * work.repeats / float(np.median(seconds))


def table(times: Mapping[str, Timed]) -> str:
    """A column for each workload; its first program is what the others are compared with.

    >>> seconds = {"jaxdist, `trainer.step`": np.array([0.5]), ROWS[4].title: np.array([1.0])}
    >>> print(table({"mlp-4096": Timed(seconds, {"FedJAX": "not measured: no wheel"}, 0.0)}))
    | steps per second | mlp-4096 |
    | --- | --- |
    | jaxdist, `trainer.step` | 40.0 |
    | PyTorch, one process, fused Adam | 20.0 |
    | FedJAX | not measured: no wheel |
    """
    cells: dict[str, dict[str, str]] = {row.title: {} for row in ROWS}
    for workload, measured in times.items():
        for title, text in measured.losses.items():
            cells[title][workload] = str(text)
        first, *others = measured.seconds
        speed = rate(workload, measured.seconds[first])
        cells[first][workload] = alternating.figure(speed)
        for title in others:
            ratio = measured.seconds[first] / measured.seconds[title]
            cells[title][workload] = alternating.scaled(speed, ratio)
    lines = [["steps per second", *times], ["---"] * (1 + len(times))]
    lines += [[title, *(of.get(x, "") for x in times)] for title, of in cells.items() if of]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def unlike(times: Mapping[str, Timed]) -> str:
    """The programs with another loss than the first one of their workload, and by how much at most.

    >>> unlike({"mlp-32": Timed({}, {"jaxdist": 2.0, "DDP": 2.001, "PowerSGD": 2.1}, 0.0)})
    'PowerSGD (5.0%)'
    """
    most: dict[str, float] = {}
    for measured in times.values():
        losses = {title: x for title, x in measured.losses.items() if isinstance(x, float)}
        first = next(iter(losses.values()))
        for title, loss in losses.items():
            most[title] = max(most.get(title, 0.0), abs(loss / first - 1))
    return ", ".join(f"{title} ({x:.1%})" for title, x in most.items() if x > ROUNDING)


def fairness(times: Mapping[str, Timed]) -> str:
    """Sentences that say whether the programs computed the same, and left each other the cores."""
    busy = max(measured.busy for measured in times.values())
    about = f"Losses after a round agree within {ROUNDING:.1%}"
    about += f", except for: {different}. " if (different := unlike(times)) else ". "
    about += f"A program that waited used {busy:.0%} of a core. " if busy > BUSY else ""
    return about


def measure(
    *,
    frameworks: tuple[str, ...] = FRAMEWORKS,
    workloads: tuple[str, ...] = ("mlp-32", "convnet", "fedavg"),
    rounds: int = 5,
) -> str:
    """Steps per second of other frameworks and of jaxdist, on the same work.

    Args:
      frameworks: torch, keras, fedjax
      workloads: mlp-32, mlp-512, mlp-4096, convnet, gpt, fedavg
      rounds: how often each program is timed
    """
    known("--frameworks", frameworks, FRAMEWORKS)
    known("--workloads", workloads, TOGETHER)
    chosen = {REFERENCE, AGAIN, *frameworks}
    times: dict[str, Timed] = {}
    packages: dict[str, None] = {}
    for workload in workloads:
        rows = [row for row in ROWS if workload in row.workloads and row.framework in chosen]
        if {row.framework for row in rows} - {REFERENCE, AGAIN}:
            times[workload] = timed(workload, rows, rounds)
            for row in rows:
                packages |= dict.fromkeys(environments.PACKAGES.get(row.environment, ()))
    if not times:
        raise Refused(f"--frameworks {' '.join(frameworks)}: none does {', '.join(workloads)}")
    about = f"{fairness(times)}Versions: {', '.join(packages) or 'none installed'}."
    return "\n\n".join([table(times), about])
