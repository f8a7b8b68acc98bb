"""Compares DiLoCo, with compressed messages, against data parallelism. Both are tuned with the same effort.

python -m benchmarks less_communication    # about an hour on one CPU core

Four workers train the smallest Llama of configs/language_model.py on the source of CPython's standard
library. Finished runs are kept in `runs/less_communication`, so a stopped command continues where it was.
"""

import platform
import sys
import sysconfig
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

import jaxdist as jd
from benchmarks.convergence import curves
from benchmarks.harness.provenance import load_or_run
from jaxdist.run.config import config_module
from jaxdist.run.config.recipes import format_flags
from jaxdist.run.reports.comparison import spread

ROOT = Path(__file__).resolve().parents[2]
Options = Mapping[str, Any]
# 1,200 steps of 1,024 bytes are 10.7 tokens for each of the 115,008 parameters.
SETTING = {
    "workers": 4,
    "width": 64,
    "context": 64,
    "batch_size": 4,
    "steps": 1200,
    "test_windows": 2048,
}
PICTURE = Path("runs/less_communication/losses.svg")
NAMES = {"all_reduce": "data parallelism", "diloco": "DiLoCo", "adamw": "AdamW", "muon": "Muon"}
# The settings that were tried, equally many for each pair of an inner optimizer and a method. They are in the
# order in which they were tried, and later ones were chosen by hand from the results of earlier ones.
# Data parallelism has only the first three columns.
COLUMNS = (
    "learning_rate",
    "momentum",
    "warmup",
    "period",
    "compress",
    "outer_rate",
    "outer_momentum",
)
TRIALS: dict[tuple[str, str], list[tuple[Any, ...]]] = {
    ("adamw", "all_reduce"): [
        (0.016, 0.9, 0.1),
        (0.03, 0.9, 0.1),
        (0.012, 0.9, 0.3),
        (0.016, 0.95, 0.1),
        (0.012, 0.95, 0.05),
        (0.003, 0.9, 0.1),
        (0.008, 0.9, 0.1),
        (0.012, 0.8, 0.1),
        (0.016, 0.8, 0.2),
        (0.016, 0.7, 0.3),
        (0.02, 0.6, 0.3),
    ],
    ("adamw", "diloco"): [
        (0.006, 0.9, 0.1, 4, "sign", 0.7, 0.5),
        (0.006, 0.9, 0.1, 15, "int4", 0.7, 0.6),
        (0.012, 0.9, 0.1, 2, "sign", 0.7, 0.5),
        (0.012, 0.9, 0.1, 10, "int4", 0.7, 0.6),
        (0.008, 0.9, 0.3, 10, "int4", 0.7, 0.6),
        (0.006, 0.8, 0.3, 3, "sparse", 0.7, 0.6),
        (0.008, 0.95, 0.1, 4, "sign", 0.7, 0.3),
        (0.008, 0.5, 0.3, 3, "sparse", 0.7, 0.7),
        (0.008, 0.7, 0.3, 10, "int4", 0.7, 0.6),
        (0.008, 0.3, 0.3, 4, "sign", 0.7, 0.7),
        (0.011, 0.3, 0.3, 3, "sparse", 0.7, 0.7),
    ],
    ("muon", "all_reduce"): [
        (0.008, 0.9, 0.1),
        (0.016, 0.9, 0.1),
        (0.03, 0.9, 0.1),
        (0.016, 0.8, 0.1),
        (0.016, 0.95, 0.1),
        (0.02, 0.95, 0.03),
        (0.012, 0.95, 0.1),
        (0.021, 0.9, 0.1),
        (0.012, 0.9, 0.1),
        (0.016, 0.9, 0.2),
        (0.014, 0.85, 0.3),
    ],
    ("muon", "diloco"): [
        (0.008, 0.9, 0.1, 15, "int4", 0.7, 0.6),
        (0.008, 0.9, 0.1, 4, "sign", 0.7, 0.5),
        (0.016, 0.9, 0.1, 4, "sign", 0.7, 0.5),
        (0.016, 0.9, 0.1, 10, "int4", 0.7, 0.6),
        (0.016, 0.8, 0.1, 4, "sign", 0.6, 0.7),
        (0.016, 0.9, 0.1, 3, "sparse", 0.8, 0.5),
        (0.016, 0.95, 0.1, 4, "sign", 0.7, 0.5),
        (0.016, 0.9, 0.1, 2, "sign", 0.7, 0.5),
        (0.022, 0.9, 0.1, 4, "sign", 0.7, 0.5),
        (0.016, 0.5, 0.1, 4, "sign", 0.7, 0.7),
        (0.016, 0.5, 0.2, 3, "sparse", 0.7, 0.7),
    ],
}


class Curve(NamedTuple):
    """The evaluations of a run.

    Attributes:
      sent: the bytes that a worker had sent at each evaluation.
      losses: the held-out loss in nats per byte.
    """

    sent: Sequence[int]
    losses: Sequence[float]


def corpus() -> dict[str, tuple[str, ...]]:
    """The top-level modules of the standard library: a tenth to tune on, a tenth to test, and the rest."""
    files = sorted(map(str, Path(sysconfig.get_path("stdlib")).glob("*.py")))
    files = [file for file in files if "_sysconfigdata" not in file]  # it describes the machine
    train = tuple(file for number, file in enumerate(files) if number % 10 > 1)
    return {"train": train, "validation": tuple(files[::10]), "test": tuple(files[1::10])}


def train(options: Options, *, seed: int, held_out: str, evaluations: int) -> Curve:
    """Trains the config with these options, and evaluates it at equal intervals."""
    files, config = corpus(), config_module.load(ROOT / "configs" / "language_model.py")
    made = config.experiment(file=files["train"], held_out=files[held_out], seed=seed, **options)
    task, evaluation = made.task, made.task.evaluations["test"]
    trainer = jd.execute(made.algorithm, task.loss_fn, workers=made.workers)
    params = jax.jit(task.init)(jax.random.key(seed))
    state, measure = trainer.init(params), jax.jit(evaluation.measure)
    with jd.worker.with_worker_count(made.workers):
        sent = np.cumsum(
            [made.algorithm.bytes_per_step(params, step) for step in range(made.steps)]
        )
    every, losses = made.steps // evaluations, []
    for step in range(made.steps):
        state, _ = trainer.step(state, task.stream.batch(step))
        if (step + 1) % every == 0:
            model = trainer.readout(state)
            parts = jax.device_get([measure(model, batch, None) for batch in evaluation.batches()])
            sums = jax.tree.map(lambda *numbers: sum(numbers), *parts)
            losses.append(float(np.log(evaluation.compute(sums)["perplexity"])))
    return Curve(sent[every - 1 :: every].tolist(), losses)


def curve(options: Options, seed: int, folder: Path) -> Curve:
    """The curve of a run, which is trained unless the folder has it. Seed 0 is for tuning."""
    held_out, evaluations = ("test", 5) if seed else ("validation", 1)

    def run(*, seed: int, **setting: Any) -> Curve:
        return train(setting, seed=seed, held_out=held_out, evaluations=evaluations)

    return Curve(*load_or_run(folder, run, seed=seed, **(SETTING | dict(options))))


def tuned(inner: str, method: str, folder: Path) -> Options:
    """The setting with the lowest validation loss."""
    trials = [
        {"inner": inner, "algorithm": method, **dict(zip(COLUMNS, row, strict=False))}
        for row in TRIALS[inner, method]
    ]
    losses = [curve(options, 0, folder).losses[-1] for options in trials]
    for options, loss in zip(trials, losses, strict=True):
        print(f"validation loss {loss:.4f}: {format_flags(options)}", file=sys.stderr)
    return trials[int(np.nanargmin(losses))]


def table(results: Sequence[tuple[Options, Sequence[Curve]]]) -> str:
    """The last test loss and the bytes of each setting, next to data parallelism with the same optimizer."""
    baselines = {x["inner"]: runs for x, runs in results if x["algorithm"] == "all_reduce"}
    rows = [
        "| | test loss | above data parallelism | MB sent by a worker | tuned options |",
        "|---|---|---|--:|---|",
    ]
    for options, runs in results:
        baseline = baselines[options["inner"]]
        losses, lowest = (np.array([run.losses[-1] for run in x]) for x in (runs, baseline))
        gap = "" if runs is baseline else f"{spread([*100 * (losses / lowest - 1)])} %"
        rest = {name: x for name, x in options.items() if name not in ("inner", "algorithm")}
        sent = f"{runs[0].sent[-1] / 1e6:.3g}"
        rows.append(
            f"| {label(options)} | {spread([*losses])} | {gap} | {sent} | `{format_flags(rest)}` |"
        )
    return "\n".join(rows)


def label(options: Options) -> str:
    """The name of a row or a curve."""
    return f"{NAMES[options['algorithm']]}, {NAMES[options['inner']]}"


def draw(results: Sequence[tuple[Options, Sequence[Curve]]], file: Path) -> None:
    """Plots the mean test loss during training against the bytes sent so far."""
    import matplotlib as mpl
    from matplotlib.figure import Figure

    with mpl.rc_context(curves.STYLE):
        figure = Figure(figsize=(curves.WIDTH, 2.8), layout="constrained")
        axes = figure.subplots()
        for options, runs in results:
            sent, losses = np.array(runs[0].sent) / 1e6, np.mean([run.losses for run in runs], 0)
            color = curves.COLORS[options["algorithm"] == "all_reduce"]
            line = "-" if options["inner"] == "muon" else ":"
            axes.plot(sent, losses, line, color=color, marker="o", markersize=3)
            text = f"{label(options)}: {losses[-1]:.2f}"
            end = (sent[-1], losses[-1])
            axes.annotate(text, end, (6, 0), textcoords="offset points", color=color, va="center")
        axes.set(xscale="log", xlabel="MB sent by a worker", ylabel="test loss (nats per byte)")
        axes.xaxis.set_major_formatter("{x:g}")
        axes.set_xlim(right=8 * max(runs[0].sent[-1] for _, runs in results) / 1e6)
        figure.savefig(file, transparent=True, metadata={"Date": None})


def measure(
    *, seeds: int = 3, folder: Path = Path("runs/less_communication"), picture: Path = PICTURE
) -> str:
    """Tunes data parallelism and DiLoCo, and compares their best settings with new seeds on the test set.

    Args:
      seeds: the number of seeds of the comparison, at least 2
      folder: keeps the finished runs
      picture: the .svg file of the plot
    """
    if seeds < 2:
        raise jd.Refused(f"--seeds {seeds}: a standard deviation needs two; write --seeds 3")
    best = [tuned(inner, method, folder) for inner, method in TRIALS]
    results = [(x, [curve(x, seed, folder) for seed in range(1, seeds + 1)]) for x in best]
    draw(results, picture)
    return f"{table(results)}\n\nThe corpus is that of Python {platform.python_version()}."
