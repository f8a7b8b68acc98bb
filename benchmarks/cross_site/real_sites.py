"""Times `jaxdist train` at four sites that share a slow link, and at one site that has all the data.

Two processes share each core, so a site has half of a core in both measurements.
"""

import itertools
import math
import os
import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np

from benchmarks.cross_site.site_tuning import CONFIG, SITES, Options, corpus
from benchmarks.harness.site_network import Network
from jaxdist.errors import Refused
from jaxdist.processes.lifecycle.goodput import ACTIVITY_BY_PHASE, Goodput, read_goodput
from jaxdist.run.config.recipes import format_flags

SITES_A_CORE = 2
METRIC = "test/perplexity"
# Runs a command and creates a file. It then keeps its share of the core busy, so that no neighbor gets more.
RUN_AND_SPIN = ("sh", "-c", '"$@" && touch "$0" && while :; do :; done')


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


def find_best_pace(records: Sequence[Options]) -> float:
    """The mean seconds of a step in the fastest twentieth of a training.

    >>> find_best_pace([{"seconds": 3 * min(step, 30) + max(step - 30, 0)} for step in range(40)])
    1.0
    """
    span = len(records) // 20
    seconds = np.array([record["seconds"] for record in records])
    return float(np.min(seconds[span:] - seconds[:-span]) / span)


def check_cores() -> None:
    """Rejects a machine on which a site would have less than half of a core."""
    if len(os.sched_getaffinity(0)) < SITES // SITES_A_CORE:
        raise Refused(f"{SITES} sites need {SITES // SITES_A_CORE} cores")


def train_sites(network: Network, library: str, megabits: float, **options: Any) -> dict[str, Any]:
    """Trains at each site on a quarter of the files. The link stays slow to the end."""
    files = corpus(library)
    joint = "--sites", SITES, "--workers", SITES, "--folder", network.bucket(), "--unencrypted"
    network.limit(megabits)
    for site in range(SITES):
        command = make_command(site, options, files["train"][site::SITES], files["test"])
        network.start(
            str(site), *pin_to_core(site // SITES_A_CORE), *command, *joint, "--site", site
        )
    wait_with_progress(network, network.has_ended, options["steps"])

    sites = [network.records(f"{site}/metrics.jsonl") for site in range(SITES)]
    times = [read_goodput(network.folder / str(site)) for site in range(SITES)]
    step_seconds, percent = np.mean(
        [*map(partial(pace, period=options["period"]), times, sites, strict=True)], 0
    )
    return read_curve(network, 0) | {
        "site_bytes": network.sent_bytes() / SITES,
        "training_percent": percent,
        "step_seconds": step_seconds,
    }


def train_pooled(network: Network, library: str, trials: Sequence[Options]) -> list[dict[str, Any]]:
    """Trains one or two models on all the files. Each has half of one core, as one of the four sites has."""
    assert 0 < len(trials) <= SITES_A_CORE
    files = corpus(library)
    sites = range(len(trials))
    for site in range(SITES_A_CORE):
        command = ["true"]
        if site in sites:
            command = make_command(site, trials[site], files["train"], files["test"])
        network.start(str(site), *pin_to_core(0), *RUN_AND_SPIN, f"{site}.done", *command)

    def has_ended() -> bool:
        return all((network.folder / f"{site}.done").exists() for site in sites)

    wait_with_progress(network, has_ended, trials[0]["steps"])
    return [
        read_curve(network, site)
        | {"best_step_seconds": find_best_pace(network.records(f"{site}/metrics.jsonl"))}
        for site in sites
    ]


def make_command(
    site: int, options: Options, files: Sequence[str], held_out: Sequence[str]
) -> list[Any]:
    """The command that trains on some files, in a run folder that is named by the site."""
    command = [sys.executable, "-m", "jaxdist", "train", CONFIG, *format_flags(options).split()]
    return [*command, "--workdir", site, "--file", *files, "--held-out", *held_out]


def pin_to_core(index: int) -> list[Any]:
    """The beginning of a command that runs on one of the cores that this process may use."""
    return ["taskset", "--cpu-list", sorted(os.sched_getaffinity(0))[index]]


def wait_with_progress(network: Network, has_ended: Callable[[], bool], steps: int) -> None:
    """Waits until a training has ended, and prints the step of the first site once a minute."""
    polls = itertools.count(1)

    def poll() -> bool:
        if next(polls) % 12 == 0:
            step = len(network.records("0/metrics.jsonl"))
            print(f"site 0: step {step:,} of {steps:,}", file=sys.stderr, flush=True)
        return has_ended()

    network.wait(poll, 1800 + 10 * steps, every=5)


def read_curve(network: Network, site: int) -> dict[str, Any]:
    """The test losses of a site, and the times of their evaluations."""
    records = [record for record in network.records(f"{site}/metrics.jsonl") if METRIC in record]
    return {
        "losses": [math.log(record[METRIC]) for record in records],
        "seconds": [record["seconds"] for record in records],
    }
