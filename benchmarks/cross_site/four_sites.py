"""Four sites pre-train a Llama through an S3 server on a slow link, compared with data parallelism.

    python -m benchmarks four_sites    # needs the extra test, root, util-linux and iproute2, and takes hours
    python -m benchmarks four_sites --small-seeds 0 --large-seeds 1 --first-seed 3 --plot seed3.svg

Both sides have the settings that `site_tuning` has chosen, and new seeds. Finished runs are kept in
`runs/four_sites`, so a stopped command continues with the run that it had begun, unless the code has changed.

Four sites pre-train the Llama of language_model.py with one command each, through a local S3 server (moto).
Each has a quarter of the files of CPython's standard library. They use streaming DiLoCo with Muon, a period
of 30 steps and four-bit messages, and train while these travel. Data parallelism has the same batch size, and
also sees ten tokens for each parameter, which is 1.2 epochs for the large model. One site alone sees a
quarter of them. The loss is in nats per byte.

- The bytes and times of the sites are measured. The bytes are all that crossed the link, with headers,
  polling and five uncompressed snapshots. The minutes include compiling, evaluating and saving. The share of
  training compares only the steps and the pauses for messages, after the first period, which compiles.
- The other rows are trained in one process, and their bytes and times are computed. A step takes as long as
  that of a site, which shares the cores with three others, and overlaps perfectly with a ring all-reduce
  without headers. In float32, a worker uploads 6 bytes per parameter in a step, and downloads as many.
  Gradients in bfloat16 would halve that.
- The bytes are those on a site's own connection. A ring needs no server, so a byte crosses the shared link
  only once, and the sites' saving on that link is half of the table's. The times account for this.

Both sides are tuned by the same coordinate search with the same limit on trials, on a validation set with
seed 0 and 115,008 parameters. The batch size is not tuned. The large model has five layers in place of two,
twice the width and the batch, and half the learning rate. Its sites send five fragments with a delay of 5
steps, which gives the larger messages more time. Nothing was tuned for its loss. Compressed data parallelism
and the single site have the settings of data parallelism.
"""

import itertools
import json
import math
import platform
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from benchmarks.convergence import curves
from benchmarks.cross_site.site_tuning import (
    CHOSEN,
    CONFIG,
    FOLDER,
    SITES,
    SMALL,
    Options,
    corpus,
    train,
)
from benchmarks.harness.provenance import load_or_run
from benchmarks.harness.site_network import ROOT, Network, isolated
from jaxdist.errors import Refused
from jaxdist.processes.lifecycle.goodput import ACTIVITY_BY_PHASE, Goodput, read_goodput
from jaxdist.run.config.recipes import format_flags
from jaxdist.run.reports.comparison import spread

# 5,100 steps of 2,048 bytes are 10.3 tokens for each of the 1,017,216 parameters.
LARGE = SMALL | {"layers": 5, "width": 128, "batch_size": 8, "steps": 5100, "test_windows": 1024}
PLOT = ROOT / "docs" / "results" / "four_sites.svg"
EVALUATIONS = 5
BASELINE, RECIPE = "data parallelism", "four sites"
COMPRESSED, ALONE = "data parallelism, int4", "one site alone"


class Run(NamedTuple):
    """One training.

    Attributes:
      parameters: the size of the model.
      losses: the test loss at each evaluation, in nats per byte.
      seconds: the time of each evaluation.
      site_bytes: what a site has uploaded and downloaded.
      training_percent: the share of the steps in the time of the steps and the pauses for messages.
    """

    parameters: int
    losses: Sequence[float]
    seconds: Sequence[float]
    site_bytes: float
    training_percent: float


def pace(time: Goodput | None, records: Sequence[Options], period: int) -> tuple[float, float]:
    """The mean seconds of a site's step, and its percentage of training after the first period.

    The records cannot time the steps, because a run writes many of them at once.

    >>> time = Goodput(40.0, {"compiling": 0.5, "training": 0.25, ACTIVITY_BY_PHASE["outer"]: 0.25})
    >>> pace(time, [{}, {"outer_seconds": 6}, {}, {"outer_seconds": 2}], 2)
    (3.0, 75.0)
    """
    assert time is not None
    loop = time.seconds * sum(
        time.shares.get(ACTIVITY_BY_PHASE[x], 0) for x in ("step", "data", "outer")
    )
    pauses = [record.get("outer_seconds", 0) for record in records]
    step = (loop - sum(pauses)) / len(records)
    return step, 100 * step / (step + float(np.mean(pauses[period:])))


def train_sites(network: Network, megabits: float, **options: Any) -> dict[str, Any]:
    """Runs `jaxdist train` at each site, on a quarter of the files. The link stays slow to the end."""
    files = corpus()
    command = [sys.executable, "-m", "jaxdist", "train", CONFIG, *format_flags(options).split()]
    command += ["--sites", SITES, "--workers", SITES, "--folder", network.bucket()]
    network.limit(megabits)
    for site in range(SITES):
        mine = "--site", site, "--workdir", site, "--file", *files["train"][site::SITES]
        network.start(str(site), *command, *mine, "--held-out", *files["test"])
    polls = itertools.count(1)

    def has_ended() -> bool:
        if next(polls) % 12 == 0:
            step = len(network.records("0/metrics.jsonl"))
            print(f"sites: step {step:,} of {options['steps']:,}", file=sys.stderr, flush=True)
        return network.has_ended()

    network.wait(has_ended, 1800 + 10 * options["steps"], every=5)
    sites = [network.records(f"{site}/metrics.jsonl") for site in range(SITES)]
    evaluated = [record for record in sites[0] if "test/perplexity" in record]
    times = [read_goodput(network.folder / str(site)) for site in range(SITES)]
    step_seconds, percent = np.mean(
        [*map(partial(pace, period=options["period"]), times, sites)], 0
    )
    return {
        "losses": [math.log(record["test/perplexity"]) for record in evaluated],
        "seconds": [record["seconds"] for record in evaluated],
        "site_bytes": network.sent_bytes() / SITES,
        "training_percent": percent,
        "step_seconds": step_seconds,
    }


def on_ring(
    result: Mapping[str, Any], bits: float, *, steps: int, step_seconds: float, megabits: float
) -> Run:
    """A run of one launch, with the costs of a ring all-reduce that has no headers and overlaps perfectly.

    A worker sends 1.5 models in a step, and receives as much. Each byte crosses the shared link once.

    >>> result = {"losses": [2.0, 1.0], "parameters": 10**6}
    >>> on_ring(result, 32, steps=10, step_seconds=1.0, megabits=48)[2:]
    ([20.0, 40.0], 120000000.0, 25.0)
    """
    sent_bits = 2 * (SITES - 1) / SITES * result["parameters"] * bits
    each, losses = max(step_seconds, SITES * sent_bits / (1e6 * megabits)), result["losses"]
    seconds = np.linspace(0, steps * each, len(losses) + 1)[1:].tolist()
    site_bytes = 2 * steps * sent_bits / 8
    return Run(result["parameters"], losses, seconds, site_bytes, 100 * step_seconds / each)


def settings(size: Options) -> tuple[Options, Options]:
    """The options of data parallelism and of the sites, at a size."""
    every, chosen = size["steps"] // EVALUATIONS, json.loads(CHOSEN.read_text("utf-8"))
    for options in chosen.values():  # The config's default learning rate also falls with the width.
        options["learning_rate"] *= SMALL["width"] / size["width"]
        options.update(size, evaluate_every=every)
    recipe = chosen["sites"] | {"fragments": size.get("layers", 2), "save_every": every}
    if size == LARGE:  # Its messages are larger, and need more time.
        recipe["delay"] = 5
    return chosen[BASELINE], recipe


def compare(size: Options, seeds: range, megabits: float, folder: Path) -> dict[str, list[Run]]:
    """The runs of each row. The last two rows have only seed 1, and are left out without it."""
    baseline, recipe = settings(size)
    variants = {
        BASELINE: (32, {}),
        COMPRESSED: (4.5, {"gradients": recipe["compress"]}),
        ALONE: (0, {"workers": 1}),
    }
    rows: dict[str, list[Run]] = {name: [] for name in (BASELINE, RECIPE, *variants)}
    for seed in seeds:
        sites = load_or_run(
            folder, partial(isolated, train_sites), **recipe, seed=seed, megabits=megabits
        )
        costs = {"steps": size["steps"], "step_seconds": sites.pop("step_seconds")}
        for name in variants if seed == 1 else [BASELINE]:
            bits, variant = variants[name]
            result = load_or_run(folder, train, **baseline, **variant, seed=seed, held_out="test")
            rows[name].append(on_ring(result, bits, **costs, megabits=megabits))
        rows[RECIPE].append(Run(rows[BASELINE][0].parameters, **sites))
    return {name: runs for name, runs in rows.items() if runs}


def table(rows: Mapping[str, Sequence[Run]]) -> str:
    """The results at one size. A gap compares runs of the same seed."""
    baseline = rows[BASELINE]
    lines = [
        f"| {baseline[0].parameters:,} parameters | seeds | test loss | above data parallelism (%) "
        "| MB up and down at a site | times fewer | training (%) | minutes |",
        "|---|--:|---|---|--:|--:|--:|--:|",
    ]
    for name, runs in rows.items():
        gaps = [x.losses[-1] / y.losses[-1] - 1 for x, y in zip(runs, baseline, strict=False)]
        moved = np.mean([run.site_bytes for run in runs])
        cells = [
            name,
            str(len(runs)),
            spread([run.losses[-1] for run in runs]),
            "" if name == BASELINE else ", ".join(f"{100 * gap:z.1f}" for gap in gaps),
            f"{moved / 1e6:,.1f}",
            f"{baseline[0].site_bytes / moved:.0f}" if moved else "",
            f"{np.mean([run.training_percent for run in runs]):.1f}",
            f"{np.mean([run.seconds[-1] for run in runs]) / 60:.1f}",
        ]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def draw(rows: Mapping[str, Sequence[Run]], megabits: float, file: Path) -> None:
    """Plots the test loss of the first seed against the time on the link."""
    import matplotlib as mpl
    from matplotlib.figure import Figure
    from matplotlib.ticker import LogLocator, NullFormatter

    with mpl.rc_context(curves.STYLE):
        figure = Figure(figsize=(curves.WIDTH, 3.2), layout="constrained")
        axes = figure.subplots()
        colors = dict(zip((RECIPE, BASELINE, COMPRESSED), curves.COLORS, strict=False))
        for name, (run, *_) in rows.items():
            color = colors.get(name, curves.INK)
            line, kind = ("o-", "measured") if name == RECIPE else ("o--", "computed")
            label = f"{name}: {run.losses[-1]:.3f} ({kind} time)"
            minutes = np.divide(run.seconds, 60)
            axes.plot(minutes, run.losses, line, color=color, markersize=3, label=label)
        axes.set_xlabel(f"minutes on a shared link of {megabits:g} Mbit/s (logarithmic)")
        axes.set(xscale="log", ylabel="test loss (nats per byte)")
        axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
        axes.xaxis.set_major_formatter("{x:g}")
        axes.xaxis.set_minor_formatter(NullFormatter())
        figure.legend(frameon=False, loc="outside lower center", ncols=2)
        figure.savefig(file, transparent=True, metadata={"Date": None})


def measure(
    *,
    small_seeds: int = 2,
    large_seeds: int = 2,
    megabits: float = 40.0,
    folder: Path = FOLDER,
    plot: Path = PLOT,
    first_seed: int = 1,
) -> str:
    """Measures a table for each size, and plots the larger one.

    Args:
      small_seeds: the seeds at the size of the tuning; 0 leaves it out
      large_seeds: the seeds at one million parameters; 0 leaves it out
      megabits: the rate of the link, which the uploads and downloads of all sites share
      folder: keeps the finished runs
      plot: the .svg file of the plot
      first_seed: the seed to begin with; above 1, only the sites and plain data parallelism train
    """
    if first_seed < 1:
        raise Refused(
            f"--first-seed {first_seed}: expected at least 1, because the tuning has used seed 0"
        )
    if min(small_seeds, large_seeds) < 0 or not small_seeds + large_seeds:
        raise Refused(
            f"--small-seeds {small_seeds} --large-seeds {large_seeds}: expected two counts that are not "
            "both 0; write --small-seeds 1 --large-seeds 0"
        )
    if not 0 < megabits < math.inf:
        raise Refused(f"--megabits {megabits:g}: expected a positive rate; write --megabits 40")
    sizes = (SMALL, small_seeds), (LARGE, large_seeds)
    results = [
        compare(size, range(first_seed, first_seed + seeds), megabits, folder)
        for size, seeds in sizes
        if seeds
    ]
    draw(results[-1], megabits, plot)
    image = (
        f"![Test loss against the time on a link of {megabits:g} Mbit/s](../results/{plot.name})"
    )
    about = f"The corpus is that of Python {platform.python_version()}."
    return "\n\n".join([image, *map(table, reversed(results)), about])
