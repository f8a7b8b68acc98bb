"""Computes a lower bound on a run's time on a given network, from its steps and bytes."""

import math
import re
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from jaxdist.errors import Refused
from jaxdist.simulation.network import PRESETS, Network
from jaxdist.storage.metric_records import SENT

SITES_SECONDS = 0.02  # The latency of a network of which only the bandwidth is given.


class Link(NamedTuple):
    """An assumed network, and the assumed compute time of a step.

    Attributes:
      network: the link of each worker.
      step_seconds: the time that a worker computes in a step.
    """

    network: Network
    step_seconds: float

    def __str__(self) -> str:
        """A phrase for an axis."""
        return f"seconds on {self.network.name}, at least"


def link(name: str | None, step_seconds: float) -> Link | None:
    """Reads `--network NAME --step-seconds SECONDS`; None without a name.

    >>> print(link("ethernet_10g", 0.01))
    seconds on ethernet_10g, at least
    >>> link("100 Mbit/s", 0.0).network.bytes_per_second
    12500000.0
    >>> link("pigeon", 0.01)
    Traceback (most recent call last):
      ...
    jaxdist.Refused: --network pigeon: expected a network of jd.network.PRESETS; write ethernet_1g, or ...
    """
    if not 0 <= step_seconds < math.inf or (step_seconds and not name):
        raise Refused(
            f"--step-seconds {step_seconds:g}: expected a finite time and a network; write --network "
            "ethernet_1g --step-seconds 0.01"
        )
    if name is None:
        return None
    if given := re.fullmatch(r"(\d+\.?\d*) *([MG])(bit(/s)?|b/s|bps)", name):
        rate = float(given[1]) * {"M": 1e6, "G": 1e9}[given[2]] / 8
        if 0 < rate < math.inf:
            source = (
                f"bandwidth: given; latency: assumed, {1e3 * SITES_SECONDS:g} ms as between sites"
            )
            return Link(Network(name, SITES_SECONDS, rate, source), step_seconds)
    if name not in PRESETS:
        others = ", ".join(other for other in PRESETS if other != "ethernet_1g")
        raise Refused(
            f"--network {name}: expected a network of jd.network.PRESETS; write ethernet_1g, or one of "
            f"{others}; or a bandwidth, 100Mbit/s"
        )
    return Link(PRESETS[name], step_seconds)


def timer(on: Link) -> Callable[[Mapping[str, Any]], Mapping[str, Any]]:
    """Returns `timed(record)`, which adds `network_seconds` and the percentages of its parts.

    With B the bandwidth of the network, t steps of which m have sent something, and n bytes sent:

        network_seconds = t step_seconds + m latency + n / B

    This is a lower bound: it counts one latency for a step, and no worker waits for another. `timed` must get
    all records of a run, in order. It adds nothing to a record without `bytes_sent`, whose time is unknown.

    Args:
      on: the network.

    Example:
      >>> timed = timer(Link(PRESETS["ethernet_10g"], 1.0))
      >>> timed({"step": 1, "bytes_sent": 0})["network_seconds"]
      1.0
      >>> last = timed({"step": 2, "bytes_sent": 1.25e9})
      >>> last["network_seconds"], round(last["compute_percent"], 1)
      (3.00005, 66.7)
    """
    began: int | None = None
    messages, before = 0, 0

    def timed(line: Mapping[str, Any]) -> Mapping[str, Any]:
        nonlocal began, messages, before
        began = line["step"] - 1 if began is None else began
        if SENT not in line:
            return line
        sent = line[SENT]
        messages, before = messages + (sent > before), sent
        parts = {
            "compute_percent": (line["step"] - began) * on.step_seconds,
            "latency_percent": messages * on.network.latency_seconds,
            "bandwidth_percent": sent / on.network.bytes_per_second,
        }
        total = sum(parts.values())
        shares = {name: 100 * part / total for name, part in parts.items()} if total else {}
        return {**line, "network_seconds": total, **shares}

    return timed
