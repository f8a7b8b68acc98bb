"""Predicts the time of the rounds of sites that train one model through a shared folder.

Each site has a link of its own, with the same rate in both directions. It uploads its message, and then
downloads the others. With E the time of that exchange, t that of a step, and a message every s steps that has
a delay of d steps to arrive,

    round = max(s t, E + max(s - d, 0) t)

The model leaves out snapshots that are uploaded meanwhile, slower sites, and the time to encode a message.
"""

from typing import NamedTuple

from jaxdist.simulation.network import Network

# The bits of each parameter in a message. Blocks of four-bit numbers also have a scale.
FLOAT32_BITS, INT4_BITS, SIGN_BITS = 32, 4.5, 1
# These three are rounded from the measurements in docs/reference/plan_reference.md. Files are compressed
# without loss, which shortens the exponents of float32 deltas.
FLOAT32_FILE_SHARE = 0.86
STORE_SECONDS = 0.3  # An exchange with a nearby bucket takes this long without any bytes.
SERIAL_REQUESTS = 20


class Schedule(NamedTuple):
    """When a site exchanges its messages.

    Attributes:
      spacing: the steps from one message to the next.
      delay: the steps for which a message travels while the site trains.
      step_seconds: the time of a step.
    """

    spacing: float
    delay: int
    step_seconds: float

    @property
    def training_seconds(self) -> float:
        """The time of the steps of a round."""
        return self.spacing * self.step_seconds

    @property
    def hidden_seconds(self) -> float:
        """The longest exchange for which the site never waits."""
        return min(self.delay, self.spacing) * self.step_seconds


class Rates(NamedTuple):
    """The rates of a link, in bits per second, at which the order of the ways to train changes.

    Data parallelism has a ring that overlaps perfectly with its step, and only its bytes count.

    Attributes:
      float32: from here on, data parallelism never waits.
      int4: the same with four-bit gradients.
      sites: from here on, the sites never wait; None if the delay is too short for any rate.
    """

    float32: float
    int4: float
    sites: float | None


def count_transfers(sites: int, *, has_slices: bool = False) -> float:
    """The messages that cross the link of a site in a round, in both directions.

    >>> count_transfers(8), count_transfers(8, has_slices=True)
    (8, 2.875)
    """
    if not has_slices:
        return sites
    # It uploads its message and its slice of the mean. It downloads that slice of each other message, and
    # then the other slices of the mean.
    return 1 + 1 / sites + 2 * (sites - 1) / sites


def predict_transfer_seconds(size_bytes: float, network: Network) -> float:
    """The time in which a site moves some bytes to or from the shared folder, with all requests."""
    request_seconds = STORE_SECONDS + SERIAL_REQUESTS * network.latency_seconds
    return request_seconds + size_bytes / network.bytes_per_second


def predict_round_seconds(exchange_seconds: float, schedule: Schedule) -> float:
    """The time from one message to the next.

    >>> [predict_round_seconds(seconds, Schedule(6, 4, 1.0)) for seconds in (3.0, 5.0)]
    [6.0, 7.0]
    """
    return schedule.training_seconds + max(exchange_seconds - schedule.hidden_seconds, 0)


def count_ring_bits(parameters: float, bits: float, sites: int) -> float:
    """What a site sends in one ring all-reduce. It receives as much at the same time.

    >>> count_ring_bits(1000, 32, sites=4)
    48000.0
    """
    return 2 * (sites - 1) / sites * parameters * bits


def compute_rates(
    parameters: float,
    round_bits: float,
    schedule: Schedule,
    *,
    sites: int,
    request_seconds: float = 0.0,
) -> Rates:
    """The rates for two or more sites, whose link carries `round_bits` in a round.

    An exchange of the sites takes `request_seconds` besides.

    >>> [round(rate or 0) for rate in compute_rates(1000, 4000, Schedule(6, 5, 1.0), sites=4)]
    [48000, 6750, 800]
    """
    transfer_seconds = schedule.hidden_seconds - request_seconds
    return Rates(
        float32=count_ring_bits(parameters, FLOAT32_BITS, sites) / schedule.step_seconds,
        int4=count_ring_bits(parameters, INT4_BITS, sites) / schedule.step_seconds,
        sites=round_bits / transfer_seconds if transfer_seconds > 0 else None,
    )


def format_rate(bits_per_second: float) -> str:
    """A rate with two digits.

    >>> format_rate(193.2e9), format_rate(0.4567e6)
    ('190 Gbit/s', '0.46 Mbit/s')
    """
    unit, size = ("Gbit/s", 1e9) if bits_per_second >= 1e9 else ("Mbit/s", 1e6)
    rounded = float(f"{bits_per_second / size:.2g}")
    return f"{rounded:g} {unit}"
