"""Four sites pre-train a Llama through an S3 server on a slow link, compared with data parallelism.

    python -m benchmarks four_sites    # eight hours of one core; needs the extra test, root and iproute2
    python -m benchmarks four_sites --small --seeds 1 --plot small.svg    # ten minutes

The Llama of configs/language_model.py sees ten tokens for each parameter, which is 1.2 epochs of CPython's
standard library. Each site has a quarter of the files, and one site alone sees a quarter of the tokens. The
loss is in nats per byte. Finished runs are kept, so a stopped command continues, unless the code has changed.

- The real sites run `jaxdist train --recipe one_bit` with seed 1, through a local S3 server (moto). Their
  bytes and times are measured. The bytes are all that crossed the link, with headers, polling and snapshots.
  The minutes include compiling, evaluating and saving.
- The other rows are trained in one launch, and their bytes and times are computed. A step takes as long as
  that of a real site, which shares the cores with three others, and overlaps perfectly with a ring all-reduce
  without headers. Gradients in bfloat16 would halve the bytes of float32.
- The bytes are those on a site's own connection. A ring needs no server, so a byte crosses the shared link
  only once, and the sites' saving on that link is half of the table's. The times account for this.

All settings were chosen with seed 0 on a validation set, at 115,008 parameters. Data parallelism has the
settings of `site_tuning`, and all of the recipe that is not about communication: its linear decay, and its
rate and momentum for the embedding. The large model has five layers in place of two, twice the width and the
batch, and half the learning rate. Nothing was tuned for its loss.
"""

import json
import math
import platform
import statistics
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from benchmarks.convergence import curves
from benchmarks.cross_site.link_rates import RECIPE
from benchmarks.cross_site.real_sites import train_sites
from benchmarks.cross_site.recipe_trials import format_losses
from benchmarks.cross_site.site_tuning import CHOSEN, CONFIG, FOLDER, SITES, SMALL, Options, train
from benchmarks.harness.provenance import load_or_run
from benchmarks.harness.site_network import ROOT, isolated
from jaxdist.errors import Refused
from jaxdist.plan.site_rounds import FLOAT32_BITS, INT4_BITS, count_ring_bits
from jaxdist.run.config import config_module
from jaxdist.utils.arguments import check_count

# 5,100 steps of 2,048 bytes are 10.3 tokens for each of the 1,017,216 parameters.
LARGE = SMALL | {"layers": 5, "width": 128, "batch_size": 8, "steps": 5100, "test_windows": 1024}
PLOT = ROOT / "docs" / "results" / "four_sites.svg"
EVALUATIONS = 5
SHARED_WITH_BASELINE = ("linear_decay", "decay_to", "embedding_rate", "embedding_momentum")
BASELINE, COMPRESSED = "data parallelism, float32", "data parallelism, four bits"
SIMULATED, REAL, ALONE = "four sites in one launch", "four real sites", "one site alone"
RING_BITS = {BASELINE: FLOAT32_BITS, COMPRESSED: INT4_BITS, ALONE: 0}
Result = Mapping[str, Any]


class Cost(NamedTuple):
    """What a training costs on the link.

    Attributes:
      seconds: the time of each evaluation.
      site_bytes: what a site has uploaded and downloaded.
    """

    seconds: Sequence[float]
    site_bytes: float


def list_settings(size: Options) -> dict[str, Options]:
    """The options of each row that trains in one launch."""
    recipe = config_module.load(CONFIG).RECIPES[RECIPE]
    shared = size | {"evaluate_every": size["steps"] // EVALUATIONS}
    baseline = shared | json.loads(CHOSEN.read_text("utf-8"))["data parallelism"]
    baseline |= {name: recipe[name] for name in SHARED_WITH_BASELINE}
    # The config's default learning rate also falls with the width.
    baseline["learning_rate"] *= SMALL["width"] / size["width"]
    return {
        BASELINE: baseline,
        COMPRESSED: baseline | {"compress": "unbiased_int4"},
        ALONE: baseline | {"workers": 1},
        SIMULATED: shared
        | {"recipe": RECIPE, "period": recipe["period"], "delay": recipe["delay"]},
    }


def compute_ring_cost(
    parameters: int, bits: float, *, steps: int, step_seconds: float, megabits: float
) -> Cost:
    """The cost of a ring all-reduce that overlaps perfectly. Each byte crosses the shared link once.

    >>> compute_ring_cost(10**6, 32, steps=10, step_seconds=1.0, megabits=48)
    Cost(seconds=[8.0, 16.0, 24.0, 32.0, 40.0], site_bytes=120000000.0)
    """
    sent_bits = count_ring_bits(parameters, bits, SITES)
    each = max(step_seconds, SITES * sent_bits / (1e6 * megabits))
    seconds = np.linspace(0, steps * each, EVALUATIONS + 1)[1:]
    return Cost(seconds.tolist(), 2 * steps * sent_bits / 8)


def format_results(results: Mapping[str, Sequence[Result]], costs: Mapping[str, Cost]) -> str:
    """The table of losses and costs. A gap compares the mean losses of the same seeds."""
    losses = {name: [run["losses"][-1] for run in runs] for name, runs in results.items()}
    lines = [
        f"| {results[BASELINE][0]['parameters']:,} parameters | seeds | test loss | above float32 (%) "
        "| MB up and down at a site | minutes | bytes and times are |",
        "|---|--:|---|--:|--:|--:|---|",
    ]
    for name, own in losses.items():
        gap = statistics.mean(own) / statistics.mean(losses[BASELINE][: len(own)]) - 1
        cells = [name, str(len(own)), format_losses(own)]
        cells.append("" if name == BASELINE else f"{100 * gap:z.1f}")
        if cost := costs.get(name):
            cells += [f"{cost.site_bytes / 1e6:,.0f}", f"{cost.seconds[-1] / 60:,.0f}"]
            cells.append("measured" if name == REAL else "computed")
        else:
            cells += ["", "", ""]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def draw(
    results: Mapping[str, Sequence[Result]], costs: Mapping[str, Cost], megabits: float, file: Path
) -> None:
    """Plots the test loss of the first seed against the time on the link."""
    import matplotlib as mpl
    from matplotlib.figure import Figure
    from matplotlib.ticker import LogLocator, NullFormatter

    with mpl.rc_context(curves.STYLE):
        figure = Figure(figsize=(curves.WIDTH, 3.2), layout="constrained")
        axes = figure.subplots()
        colors = dict(zip((REAL, BASELINE, COMPRESSED), curves.COLORS, strict=False))
        for name, cost in costs.items():
            losses = results[name][0]["losses"]
            color = colors.get(name, curves.INK)
            line, kind = ("o-", "measured") if name == REAL else ("o--", "computed")
            label = f"{name}: {losses[-1]:.3f} ({kind} time)"
            minutes = np.divide(cost.seconds, 60)
            axes.plot(minutes, losses, line, color=color, markersize=3, label=label)
        axes.set_xlabel(f"minutes on a shared link of {megabits:g} Mbit/s (logarithmic)")
        axes.set(xscale="log", ylabel="test loss (nats per byte)")
        axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
        axes.xaxis.set_major_formatter("{x:g}")
        axes.xaxis.set_minor_formatter(NullFormatter())
        figure.legend(frameon=False, loc="outside lower center", ncols=2)
        figure.savefig(file, transparent=True, metadata={"Date": None})


def measure(
    *,
    seeds: int = 3,
    small: bool = False,
    megabits: float = 10.0,
    folder: Path = FOLDER,
    plot: Path = PLOT,
) -> str:
    """Trains the real sites once, and the other rows with each seed.

    Args:
      seeds: their number; they begin at 1, because the tuning has used seed 0
      small: train the model of the tuning, which has 115,008 parameters
      megabits: the rate of the link, which the uploads and downloads of all sites share
      folder: keeps the finished runs
      plot: the .svg file of the plot
    """
    seeds = check_count("seeds", seeds)
    if not 0 < megabits < math.inf:
        raise Refused(f"--megabits {megabits:g}: expected a positive rate; write --megabits 10")
    size = SMALL if small else LARGE
    settings = list_settings(size)
    recipe = settings[SIMULATED]

    # The real sites come first, because they need root and an idle machine.
    on_link = recipe | {"save_every": recipe["evaluate_every"], "seed": 1, "megabits": megabits}
    real = load_or_run(folder, partial(isolated, train_sites), **on_link)
    results: dict[str, list[Result]] = {}
    for name, options in settings.items():
        run = partial(load_or_run, folder, train, **options, held_out="test")
        results[name] = [run(seed=1 + i) for i in range(seeds)]
    results[REAL] = [real]

    parameters, step_seconds = results[BASELINE][0]["parameters"], real["step_seconds"]
    link = {"steps": size["steps"], "step_seconds": step_seconds, "megabits": megabits}
    costs = {name: compute_ring_cost(parameters, bits, **link) for name, bits in RING_BITS.items()}
    costs[REAL] = Cost(real["seconds"], real["site_bytes"])
    draw(results, costs, megabits, plot)

    parts = [
        f"![Test loss against the time on a link of {megabits:g} Mbit/s](../results/{plot.name})",
        format_results(results, costs),
        f"A step of a real site took {step_seconds:.2f} s, and the sites trained for "
        f"{real['training_percent']:.0f} % of the time. "
        f"The corpus is that of Python {platform.python_version()}.",
    ]
    return "\n\n".join(parts)
