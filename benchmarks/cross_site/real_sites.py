"""Runs `jaxdist train` at four sites, which share a slow link to an S3 server, and measures their costs."""

import itertools
import math
import sys
from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np

from benchmarks.cross_site.site_tuning import CONFIG, SITES, Options, corpus
from benchmarks.harness.site_network import Network
from jaxdist.processes.lifecycle.goodput import ACTIVITY_BY_PHASE, Goodput, read_goodput
from jaxdist.run.config.recipes import format_flags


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
    command += ["--sites", SITES, "--workers", SITES, "--folder", network.bucket(), "--unencrypted"]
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
        [*map(partial(pace, period=options["period"]), times, sites, strict=True)], 0
    )
    return {
        "losses": [math.log(record["test/perplexity"]) for record in evaluated],
        "seconds": [record["seconds"] for record in evaluated],
        "site_bytes": network.sent_bytes() / SITES,
        "training_percent": percent,
        "step_seconds": step_seconds,
    }
