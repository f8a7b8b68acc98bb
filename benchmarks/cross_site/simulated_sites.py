"""Simulates the traffic and the share of training of many sites, with the real protocol and a model of links.

    python -m benchmarks simulated_sites

The first rows have the settings of `python -m benchmarks sites`, which measures the same figures.

The others assume 8 billion parameters, one-bit messages, steps of 6 s, and for each site 100 Mbit/s with 50
ms a request. Traffic is that of one site in one period.

The simulation counts up to 17 % more bytes than the real runs, and about as many requests. The rows with a
delay stream two fragments. The simulation leaves out computation, limits of the store, cleanup and snapshots,
and gives a site one process. A snapshot of the large model has 64 GB with outer momentum, which the sites
divide among them.
"""

import math
import sys
from collections.abc import Sequence
from typing import Any, NamedTuple

from benchmarks.programs import site_workload as work
from jaxdist.sites.folder.pieces import choose_file_bytes
from jaxdist.sites.protocol import requests
from jaxdist.sites.protocol.config import ProtocolConfig
from jaxdist.storage.lease import RENEW_SECONDS
from jaxdist.storage.transfers import FILES_AT_ONCE
from tests.sites.protocol.site_simulation import Site, World

# The bytes of the headers of a request and its answer, of a site in a record, and of a name in a listing.
HTTP_BYTES, RECORD_BYTES, LISTED_BYTES = 1500, 130, 300
HEAD_BYTES, ZSTD = 1500, 0.925  # The header of a message, and what zstd leaves of float32 numbers.


class Setting(NamedTuple):
    """A row of the table. `message_bytes` are those of all fragments, and `packed` is what zstd leaves."""

    name: str
    message_bytes: float
    packed: float
    step_seconds: float
    megabits: float
    latency: float
    period: int
    fragments: int = 1
    delay: int = 0
    sites: int = 2
    route: str = "gather"


class LinkedSite(Site):
    """A site whose requests take the time of their latency and their bytes, in one direction at a time."""

    setting: Setting
    traffic: list[tuple[float, int, float]]  # The time, the number of requests and their bytes.

    def duration(self, request: Any) -> float:
        """The seconds of a request, which is counted."""
        costs = [self._cost(x) for x in (request if isinstance(request, list) else [request])]
        count, size = sum(n for n, _ in costs), sum(n * HTTP_BYTES + x for n, x in costs)
        self.traffic.append((self.world.now, count, size))
        in_a_row = max(
            math.ceil(count / FILES_AT_ONCE), min(max((n for n, _ in costs), default=0), 3)
        )
        return in_a_row * self.setting.latency + 8e-6 * size / self.setting.megabits

    def _cost(self, request: Any) -> tuple[int, float]:
        """The requests and bytes of the real transport. Each commit also reads the site's lock."""
        config, parts = self.config, self.config.slices or 1
        size = self.setting.message_bytes / config.fragments / parts
        files = math.ceil(size / choose_file_bytes(int(size * parts)))
        size *= self.setting.packed
        match request:
            case requests.Send():
                return parts * files + 2, parts * size + HEAD_BYTES
            case requests.Sum(number, updates) | requests.Fetch(number, updates):
                reads = sum(x[:2] not in self.memory[number] for x in updates)
            case requests.ReduceSlice(updates=updates):
                return len(updates) * (files + 1) + 1, len(updates) * (size + HEAD_BYTES)
            case requests.FetchSlices(number, _, version, wanted):
                reads = len({*wanted} - self.slices(number, version).keys())
            case requests.ReadBack():  # The store tells the hashes of the files.
                return parts * files + 1, HEAD_BYTES
            case requests.Read(site=site):
                return 1, bool(self.Read(*request)) * (
                    RECORD_BYTES * config.sites if site is None else HEAD_BYTES
                )
            case requests.Create():
                return 2, RECORD_BYTES * config.sites
            case requests.Numbers():
                return (
                    (1, LISTED_BYTES * count) if (count := len(self.Numbers(*request))) else (2, 0)
                )
            case _:
                return isinstance(request, requests.Announced | requests.IsRunning), 0
        return reads * (files + 1), reads * (size + HEAD_BYTES)


def simulate(setting: Setting) -> tuple[float, float, float]:
    """The bytes and requests of a site in the third period, and the fraction of it spent training."""
    period, sites = setting.period, setting.sites
    config = ProtocolConfig(
        0, sites, period // setting.fragments, 100 * period, deadline_seconds=math.inf
    )._replace(
        fragments=setting.fragments,
        delay=setting.delay,
        slices=sites * (setting.route == "exchange"),
        snapshots=10**6,
        pauses=(0.1, 5.0),
        wait_for_restart=False,
    )
    world, traffic = World(config, kind=LinkedSite), []
    world.latency = setting.latency
    for site in world.sites:
        assert isinstance(site, LinkedSite)
        site.setting, site.traffic, site.step_seconds = setting, traffic, setting.step_seconds
        site.start(after=world.draw.random() * setting.step_seconds)
    while len(times := world.sites[0].stepped_at) <= 3 * period + 1:
        world.run(period * setting.step_seconds / 4)
    begin, end = times[2 * period + 1], times[3 * period + 1]
    count, size = (sum(x[i] for x in traffic if begin <= x[0] < end) / sites for i in (1, 2))
    return (
        size,
        count + 2 * (end - begin) / RENEW_SECONDS,
        period * setting.step_seconds / (end - begin),
    )


SMALL = Setting("1M, fast link", work.MODEL_BYTES, ZSTD, work.STEP_SECONDS, 1000, 0.01, work.PERIOD)
# Each of two sites has half of a link that carries a model in two steps.
SLOW = SMALL._replace(
    name="1M, slow link",
    megabits=2e-6 * work.MODEL_BYTES / work.STEP_SECONDS,
    fragments=work.FRAGMENTS,
)
LARGE = Setting("8B, one bit", 1e9, 1.0, 6.0, 100, 0.05, period=30)


def settings(sizes: Sequence[int]) -> list[Setting]:
    """The rows."""
    rows = [
        SMALL,
        SMALL._replace(sites=8, route="exchange"),
        SLOW._replace(delay=4),
        SLOW._replace(delay=9),
    ]
    for sites in sizes:
        streaming = LARGE._replace(sites=sites, route="exchange", fragments=2, delay=15)
        rows += [LARGE._replace(sites=sites), streaming, streaming._replace(period=60, delay=30)]
    return rows


def measure(*, sites: tuple[int, ...] = (8, 64, 256)) -> str:
    """Simulates the table.

    Args:
      sites: the numbers of sites for the large model
    """
    lines = [
        "| simulated | sites | route | period | delay | MB | messages | requests | training |",
        "|---|--:|---|" + "--:|" * 6,
    ]
    for x in settings(sites):
        size, count, share = simulate(x)
        lines.append(
            f"| {x.name} | {x.sites} | {x.route} | {x.period} | {x.delay} | {size / 1e6:,.0f} | "
            f"{size / x.message_bytes:.2f} | {count:,.0f} | {100 * share:.0f} % |"
        )
        print(lines[-1], file=sys.stderr, flush=True)
    return "\n".join(lines)
