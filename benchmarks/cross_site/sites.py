"""Compares cross-site training with torchft: on a slow link, in traffic, with signatures, and after a kill.

    python -m benchmarks sites                    # about 20 minutes; needs root, util-linux and iproute2
    python -m benchmarks sites --scenarios link --programs jaxdist --repeats 1

Times and memory are those of site 0. benchmarks/programs/site_workload.py has the model.

Sites of `jd.Joint(wait_for_restart=False)` and replica groups of torchft 0.2.0 train an MLP of one million
parameters with DiLoCo, without compression. A round has ten steps, and each step sleeps for 0.4 s in place of
an accelerator. The bucket is a local S3 server (moto). torchft connects its sites directly and needs a
coordinator, so it has the same figures for a folder and a bucket.

- The programs run in alternating order. A cell has the median and the range of two runs, and traffic is
  counted once.
- The slow link carries one model in 0.8 s, for two sites and both directions together, and adds no latency.
  Both programs stream two fragments. torchft then allows a delay of at most 4 steps, and jaxdist of 9. The
  rows without a delay use plain DiLoCo.
- A pause is the time by which the longest step of a surviving site exceeds its median step. One of three
  sites is killed in the middle of a round.
- The table leaves out the requests by which a site verifies its own message: one for each of its files.
- Traffic is counted over four rounds without checkpoints or snapshots, with all headers. Memory leaves out
  mapped files, the coordinator and the server.
"""

import collections
import subprocess
import sys
from collections.abc import Sequence
from typing import Any, Literal

import numpy as np

from benchmarks.harness import environments
from benchmarks.harness.site_network import ROOT, Network, isolated
from benchmarks.programs import site_workload as work
from jaxdist.utils.arguments import check_count

Program = Literal["torchft", "jaxdist"]
Scenario = Literal["link", "traffic", "signing", "kill"]
PROGRAMS = ROOT / "benchmarks" / "programs"
ROUNDS = 4
SLOW_MEGABITS = 8e-6 * work.MODEL_BYTES / (2 * work.STEP_SECONDS)
# torchft applies a fragment before it sends the next, so this is its longest delay.
DELAY, LONG_DELAY = work.PERIOD // work.FRAGMENTS - 1, work.PERIOD - 1


class Training:
    """Starts sites, and waits until all take part and site 0 is in the middle of a round."""

    def __init__(
        self,
        network: Network,
        program: Program,
        python: str,
        sites: int,
        delay: int,
        store: str,
        is_signed: bool = False,
    ) -> None:
        self._network, self._sites = network, sites
        file = PROGRAMS / f"site_by_{program}.py"
        if program == "torchft":
            network.start("lighthouse", python, file)
            network.wait(lambda: network.listens(work.LIGHTHOUSE_PORT))
            self._commands = [[python, file, site, delay] for site in range(sites)]
        else:
            train = [python, "-m", "jaxdist", "train", file, "--sites", sites, "--delay", delay]
            train += ["--folder", network.bucket() if store == "bucket" else "shared"]
            self._commands = [[*train, "--site", i, "--workdir", f"run{i}"] for i in range(sites)]
            if is_signed:
                make_keys(network, sites)
                self._commands = [[*command, "--signed"] for command in self._commands]
        for site in range(sites):
            self.start(site)
        self.wait_for_rounds(sites, 4 if delay else 2)
        network.wait(lambda: len(self.times()) % work.PERIOD == work.PERIOD // 2)

    def start(self, site: int) -> None:
        """Starts a site."""
        self._network.start(f"site{site}", *self._commands[site])

    def times(self) -> list[float]:
        """When each step of site 0 began."""
        return [x["time"] for x in self._network.records("steps0.jsonl")]

    def members(self) -> list[int]:
        """The number of sites in each outer step."""
        records = self._network.records("run0/metrics.jsonl")
        return [x["outer_jobs"] for x in records if "outer_jobs" in x]

    def wait_for_rounds(self, sites: int, count: int) -> list[float]:
        """Waits for some outer steps in a row of this many sites, and returns the `times` meanwhile."""
        first, before = max(len(self.times()) - 1, 0), len(self.members())
        self._network.wait(lambda: self.members()[before:][-count:] == [sites] * count)
        last = len(self.times())
        self._network.wait(lambda: len(self.times()) > last)
        return self.times()[first:]

    def steady(self) -> list[float]:
        """Waits for `ROUNDS` rounds of all sites, and returns their `times`."""
        first, before = len(self.times()) - 1, len(self.members())
        end = first + ROUNDS * work.PERIOD + 1
        self._network.wait(lambda: len(self.times()) >= end)
        if {*self.members()[before:]} != {self._sites}:
            sys.exit(f"expected {self._sites} sites in each outer step: {self.members()[before:]}")
        return self.times()[first:end]


def make_keys(network: Network, sites: int) -> None:
    """Writes a signing key for each site, and the file of members."""
    for site in range(sites):
        command = [sys.executable, "-m", "jaxdist", "key", f"site{site}.key", f"--site={site}"]
        subprocess.run(command, cwd=network.folder, check=True, capture_output=True)
    lines = [file.read_bytes() for file in sorted(network.folder.glob("*.key.pub"))]
    (network.folder / "members.txt").write_bytes(b"".join(lines))


def share_of_training(times: Sequence[float]) -> float:
    """The percentage of the time that the steps would take if none were longer than their median.

    >>> share_of_training([0, 1, 2, 4, 5])
    80.0
    """
    gaps = np.diff(times)
    return float(100 * np.minimum(gaps, np.median(gaps)).sum() / gaps.sum())


def longest_pause(times: Sequence[float]) -> float:
    """The seconds by which the longest step exceeds the median.

    >>> longest_pause([0, 1, 2, 6, 7])
    3.0
    """
    return float(np.diff(times).max() - np.median(np.diff(times)))


def link(network: Network, delay: int, **program: Any) -> dict[str, float]:
    """Two sites stream over a link that carries a model in the time of two steps."""
    network.limit(SLOW_MEGABITS)
    times = Training(network, sites=2, delay=delay, store="bucket", **program).steady()
    return {
        f"time spent training on a slow link, delay {delay} (%)": share_of_training(times),
        f"peak memory, bucket, delay {delay} (MB)": network.peak_bytes["site0"] / 1e6,
    }


def traffic(network: Network, sites: int, **program: Any) -> dict[str, float]:
    """Counts bytes and requests on a fast link."""
    training = Training(network, sites=sites, delay=0, store="bucket", **program)
    sent, before = network.sent_bytes(), network.requests.copy()
    training.steady()
    counts = {"models on the wire": (network.sent_bytes() - sent) / work.MODEL_BYTES}
    if requests := network.requests - before:
        print(f"{ROUNDS} rounds of {sites} sites: {dict(requests)}", file=sys.stderr)
        counts["S3 requests"] = requests.total()
    return {
        f"{name} per site and round, {sites} sites": x / sites / ROUNDS
        for name, x in counts.items()
    }


def signing(network: Network, is_signed: bool, **program: Any) -> dict[str, float]:
    """Times the rounds of two sites that do not train during an exchange."""
    training = Training(network, sites=2, delay=0, store="bucket", is_signed=is_signed, **program)
    times = training.steady()
    name = "a round with signatures" if is_signed else "a round"
    return {f"{name}, bucket (ms)": 1000 * (times[-1] - times[0]) / ROUNDS}


def kill(network: Network, store: str, **program: Any) -> dict[str, float]:
    """Kills one of three sites, and starts it again."""
    training = Training(network, sites=3, delay=0, store=store, **program)
    peak = network.peak_bytes["site0"]
    network.kill("site2")
    without = training.wait_for_rounds(2, 2)
    training.start(2)
    rejoining = training.wait_for_rounds(3, 2)
    figures = {
        "pause when a site is killed, {} (s)": longest_pause(without),
        "pause while it rejoins, {} (s)": longest_pause(rejoining),
        "pause in an ordinary round, {} (s)": longest_pause(rejoining[-work.PERIOD :]),
        "peak memory, {} (MB)": peak / 1e6,
    }
    stores = [store] if store else ["folder", "bucket"]
    return {name.format(x): figure for x in stores for name, figure in figures.items()}


RUNS = (
    (link, "torchft", {"delay": DELAY}),
    (link, "jaxdist", {"delay": DELAY}),
    (link, "jaxdist", {"delay": LONG_DELAY}),
    *((traffic, x, {"sites": sites}) for sites in (2, 8) for x in ("torchft", "jaxdist")),
    (signing, "torchft", {"is_signed": False}),
    (signing, "jaxdist", {"is_signed": False}),
    (signing, "jaxdist", {"is_signed": True}),
    (kill, "jaxdist", {"store": "folder"}),
    (kill, "torchft", {"store": ""}),
    (kill, "jaxdist", {"store": "bucket"}),
)


def cell(values: Sequence[float]) -> str:
    """The median of some runs, and their range.

    >>> cell([2.81, 2.79]), cell([330.2, 341.0, 332.0]), cell([])
    ('2.8', '332 (330–341)', '')
    """
    if not values:
        return ""
    digits = int(max(values) <= 100)
    low, middle, high = (f"{x:.{digits}f}" for x in np.percentile(values, (0, 50, 100)))
    return middle if low == high else f"{middle} ({low}–{high})"


def measure(
    *,
    scenarios: tuple[Scenario, ...] = ("link", "traffic", "signing", "kill"),
    programs: tuple[Program, ...] = ("torchft", "jaxdist"),
    repeats: int = 2,
) -> str:
    """Measures the table.

    Args:
      scenarios: what to measure
      programs: the frameworks; torchft is installed into an environment of its own
      repeats: how often the timed scenarios run, in alternating order; traffic is counted once
    """
    check_count("repeats", repeats)
    pythons = {
        x: sys.executable if x == "jaxdist" else environments.interpreter(x) for x in programs
    }
    rows: dict[str, dict[str, list[float]]] = collections.defaultdict(
        lambda: {x: [] for x in programs}
    )
    runs = [run for run in RUNS if run[0].__name__ in scenarios and run[1] in programs]
    for _ in range(repeats):
        for scenario, program, options in runs:
            figures = isolated(scenario, program=program, python=pythons[program], **options)
            for name, figure in figures.items():
                print(f"{program}: {name}: {figure:.2f}", file=sys.stderr, flush=True)
                rows[name][program].append(figure)
        runs = [run for run in reversed(runs) if run[0] is not traffic]
    lines = [f"| | {' | '.join(programs)} |", "|---|" + "--:|" * len(programs)]
    for name in sorted(rows, key=lambda name: "memory" in name):
        lines.append(f"| {name} | {' | '.join(cell(rows[name][x]) for x in programs)} |")
    return "\n".join(lines)
