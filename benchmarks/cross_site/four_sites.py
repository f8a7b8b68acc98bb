"""Times four sites on a slow link, and one site with all the data, until they reach the same loss.

    python -m benchmarks four_sites    # 2.5 hours on two idle cores; needs the extra test, root and iproute2

Both sides run `jaxdist train` with seed 1, and with the model and the options of site_settings.py. A site has
half of a core on both sides. The minutes include compiling, evaluating and saving. Finished runs are kept, so
a stopped command continues, unless the code has changed.

- The four sites each have a quarter of the files, and share one link to a local S3 server (moto), which also
  runs on their cores. The bytes are all that crossed the link, with headers, polling and snapshots.
- The single site has all files, no link, and the optimizer of data parallelism. Its learning rate decays to
  zero, so each batch and length in `TRIALS` is a training of its own. Its time to the loss of the four sites
  is interpolated between a training that ends above that loss and one that ends below it.
- The two sides run one after the other, so a machine whose speed varies could flatter the four sites. The
  result therefore also has the time of the single site at its best pace.
"""

import itertools
import math
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.convergence import curves
from benchmarks.cross_site import real_sites, site_settings
from benchmarks.cross_site.site_tuning import FOLDER, Options
from benchmarks.harness.provenance import load_or_run
from benchmarks.harness.site_network import ROOT, isolated
from jaxdist.errors import Refused

PLOT = ROOT / "docs" / "results" / "four_sites.svg"
SITES_NAME = "four sites"
POOLED_NAME = "one site with all the data"
# The learning rate is higher than that of data parallelism by the same factor as in `site_settings.FAST`.
TRIALS = (
    {"batch_size": 64, "steps": 2280, "learning_rate": 0.014},
    {"batch_size": 96, "steps": 1560, "learning_rate": 0.014},
    {"batch_size": 64, "steps": 1680, "learning_rate": 0.014},
)


class Curve(NamedTuple):
    """The options of a training, and the test losses and times of its evaluations.

    Attributes:
      least_minutes: for a single site, the time of its steps alone if all had run at its best pace.
    """

    options: Options
    losses: Sequence[float]
    minutes: Sequence[float]
    least_minutes: float


def make_curve(options: Options, result: dict[str, Any]) -> Curve:
    """The curve of a result of `real_sites`."""
    minutes = [seconds / 60 for seconds in result["seconds"]]
    least_minutes = options["steps"] * result.get("best_step_seconds", math.nan) / 60
    return Curve(options, result["losses"], minutes, least_minutes)


def complete_options(options: Options) -> Options:
    """Adds what both sides have in common."""
    return options | {"save_every": options["evaluate_every"], "seed": 1}


def find_rivals(sites: Curve, trials: Sequence[Curve]) -> list[Curve]:
    """Two trials of one batch that enclose the loss of the sites; the second is the fastest that reaches it.

    The list is empty if there are no such trials.
    """
    goal = sites.losses[-1]
    reaching = [trial for trial in trials if trial.losses[-1] <= goal]
    if not reaching:
        return []
    long = min(reaching, key=lambda trial: trial.minutes[-1])
    alike = [x for x in trials if x.options["batch_size"] == long.options["batch_size"]]
    missing = [trial for trial in alike if trial.losses[-1] > goal]
    if not missing:
        return []
    return [min(missing, key=lambda trial: trial.losses[-1]), long]


def format_table(sites: Curve, trials: Sequence[Curve]) -> str:
    """The table of all trainings."""
    lines = [
        "| | batch of a site | steps | learning rate | test loss | minutes |",
        "|---|--:|--:|--:|--:|--:|",
    ]
    for name, curve in [(SITES_NAME, sites), *((POOLED_NAME, trial) for trial in trials)]:
        cells = [f"{curve.options[x]:,}" for x in ("batch_size", "steps", "learning_rate")]
        cells += [f"{curve.losses[-1]:.3f}", f"{curve.minutes[-1]:.1f}"]
        lines.append(f"| {name} | {' | '.join(cells)} |")
    return "\n".join(lines)


def format_speedup(sites: Curve, rivals: Sequence[Curve]) -> str:
    """Compares the times to the loss of the sites. The logarithm of the rivals' time is interpolated."""
    if not rivals:
        return "No two trials enclose the loss of the four sites, so the times cannot be compared."
    short, long = rivals
    share = (short.losses[-1] - sites.losses[-1]) / (short.losses[-1] - long.losses[-1])
    minutes = short.minutes[-1] ** (1 - share) * long.minutes[-1] ** share
    least_minutes = short.least_minutes ** (1 - share) * long.least_minutes**share
    return (
        f"Interpolated between its two lengths, the single site needs {minutes:.0f} minutes for the loss of "
        f"the four sites, which is {minutes / sites.minutes[-1]:.1f} times as long.\n"
        f"At the pace of the fastest twentieth of each training, its steps alone need {least_minutes:.0f} "
        f"minutes, which is {least_minutes / sites.minutes[-1]:.1f} times as long."
    )


def draw(sites: Curve, trials: Sequence[Curve], megabits: float, file: Path) -> None:
    """Plots the test loss of both sides against the time."""
    import matplotlib as mpl
    from matplotlib.figure import Figure

    named = {f"{SITES_NAME} on a link of {megabits:g} Mbit/s": sites}
    named |= {f"{POOLED_NAME}, {trial.options['steps']:,} steps": trial for trial in trials}
    with mpl.rc_context(curves.STYLE):
        figure = Figure(figsize=(curves.WIDTH, 3.2), layout="constrained")
        axes = figure.subplots()
        axes.axhline(sites.losses[-1], color=curves.INK, linestyle=":", linewidth=0.8)
        for color, (name, curve) in zip(curves.COLORS, named.items(), strict=False):
            label = f"{name}: {curve.losses[-1]:.3f}"
            axes.plot(curve.minutes, curve.losses, "o-", color=color, markersize=3, label=label)
        axes.set(xlabel="minutes, with half of a core at each site", xlim=0)
        axes.set(ylabel="test loss (nats per byte)")
        axes.legend(frameon=False, loc="upper right")
        figure.savefig(file, transparent=True, metadata={"Date": None})


def measure(
    *,
    megabits: float = 10.0,
    python: str = sys.executable,
    folder: Path = FOLDER,
    plot: Path = PLOT,
) -> str:
    """Trains the four sites, and then the trials of the single site.

    Args:
      megabits: the rate of the link, which the uploads and downloads of all sites share
      python: the interpreter whose standard library is the corpus
      folder: keeps the finished runs
      plot: the .svg file of the plot
    """
    if not 0 < megabits < math.inf:
        raise Refused(f"--megabits {megabits:g}: expected a positive rate; write --megabits 10")
    real_sites.check_cores()
    corpus = site_settings.find_corpus(python)

    options = complete_options(site_settings.make_site_options(site_settings.FAST))
    train_sites = partial(isolated, real_sites.train_sites)
    result = load_or_run(folder, train_sites, **options, library=corpus.library, megabits=megabits)
    sites = make_curve(options, result)

    settings = [site_settings.make_baseline_options(trial | {"workers": 1}) for trial in TRIALS]
    train_pooled = partial(isolated, real_sites.train_pooled)
    trials: list[Curve] = []
    for pair in itertools.batched(
        map(complete_options, settings), real_sites.SITES_A_CORE, strict=False
    ):
        results = load_or_run(folder, train_pooled, trials=pair, library=corpus.library)
        trials += map(make_curve, pair, results, strict=True)

    rivals = find_rivals(sites, trials)
    draw(sites, rivals or trials, megabits, plot)
    notes = [
        format_speedup(sites, rivals),
        f"A step of the four sites took {result['step_seconds']:.2f} s, and they trained for "
        f"{result['training_percent']:.0f} % of the time.",
        f"Each of them uploaded and downloaded {result['site_bytes'] / 1e6:,.0f} MB.",
        f"The corpus is that of Python {corpus.version}.",
    ]
    image = f"![Test loss against time, for four sites and for one](../results/{plot.name})"
    return "\n\n".join([image, format_table(sites, trials), "\n".join(notes)])
