"""Compares the loss and the traffic of four sites with those of data parallelism, on equally many tokens.

    python -m benchmarks site_loss_gap    # about eight hours of one core

Each row is trained in one launch, with the model and the options of site_settings.py. One site alone has a
quarter of the files and of the tokens. Finished runs are kept, so a stopped command continues, unless the
code has changed.

The bytes are computed, and are those of the messages on a site's own connection. Data parallelism has a ring
all-reduce. A ring needs no server, so each of its bytes crosses a shared link only once, and those of the
sites cross it twice. The minutes account for this, and leave out the time of the steps.
"""

import statistics
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks.cross_site import site_settings
from benchmarks.cross_site.recipe_trials import format_losses
from benchmarks.cross_site.site_tuning import FOLDER, SITES, Options, train
from benchmarks.harness.provenance import load_or_run
from jaxdist.plan import site_rounds
from jaxdist.utils.arguments import check_count

MEGABITS = 10
BASELINE = "data parallelism, float32"
COMPRESSED = "data parallelism, four bits"
ALONE = "one site alone"
DELAYED = "four sites, period 6, delay 5"
CLOSE = "four sites, period 3, no delay"


class Traffic(NamedTuple):
    """The bytes that a site uploads and downloads in a training, and those on a link that all share."""

    site_bytes: float
    link_bytes: float


def list_settings() -> dict[str, Options]:
    """The options of each row."""
    return {
        BASELINE: site_settings.make_baseline_options({}),
        COMPRESSED: site_settings.make_baseline_options({"compress": "unbiased_int4"}),
        ALONE: site_settings.make_baseline_options({"workers": 1}),
        DELAYED: site_settings.make_site_options({}),
        CLOSE: site_settings.make_site_options(site_settings.CLOSE),
    }


def compute_traffic(options: Options, parameters: int) -> Traffic:
    """The traffic of a row.

    >>> compute_traffic({"steps": 10}, 1000)
    Traffic(site_bytes=120000.0, link_bytes=240000.0)
    >>> compute_traffic({"steps": 10, "period": 5}, 1000)
    Traffic(site_bytes=1000.0, link_bytes=4000.0)
    """
    if "period" in options:
        messages = options["steps"] // options["period"] * site_rounds.count_transfers(SITES)
        site_bytes = messages * parameters * site_rounds.SIGN_BITS / 8
        return Traffic(site_bytes, SITES * site_bytes)

    bits = site_rounds.INT4_BITS if "compress" in options else site_rounds.FLOAT32_BITS
    workers = options.get("workers", SITES)
    sent_bytes = options["steps"] * site_rounds.count_ring_bits(parameters, bits, workers) / 8
    return Traffic(2 * sent_bytes, workers * sent_bytes)


def format_table(losses: Mapping[str, Sequence[float]], parameters: int) -> str:
    """The table of the final losses of all seeds, and of the traffic."""
    lines = [
        f"| {parameters:,} parameters | batch of a site | seeds | test loss | above float32 (%) "
        f"| MB up and down at a site | their minutes on a shared link of {MEGABITS} Mbit/s |",
        "|---|--:|--:|---|--:|--:|--:|",
    ]
    for name, options in list_settings().items():
        gap = statistics.mean(losses[name]) / statistics.mean(losses[BASELINE]) - 1
        traffic = compute_traffic(options, parameters)
        cells = [
            name,
            str(options["batch_size"]),
            str(len(losses[name])),
            format_losses(losses[name]),
            "" if name == BASELINE else f"{100 * gap:z.1f}",
            f"{traffic.site_bytes / 1e6:,.0f}",
            f"{8 * traffic.link_bytes / (1e6 * MEGABITS) / 60:,.0f}",
        ]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def measure(*, seeds: int = 3, python: str = sys.executable, folder: Path = FOLDER) -> str:
    """Trains each row with each seed.

    Args:
      seeds: their number; they begin at 1, because the tuning has used seed 0
      python: the interpreter whose standard library is the corpus
      folder: keeps the finished runs
    """
    seeds = check_count("seeds", seeds)
    corpus = site_settings.find_corpus(python)
    run = partial(load_or_run, folder, train, library=corpus.library, held_out="test")
    results = {
        name: [run(**options, seed=1 + i) for i in range(seeds)]
        for name, options in list_settings().items()
    }

    losses = {name: [result["losses"][-1] for result in runs] for name, runs in results.items()}
    table = format_table(losses, results[BASELINE][0]["parameters"])
    return f"{table}\n\nThe corpus is that of Python {corpus.version}."
