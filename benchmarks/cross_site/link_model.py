"""Computes how fast a link each way of training needs. Nothing here is measured.

Each site has a link of its own, with the same rate in both directions, and without latency or headers.
"""

from typing import NamedTuple

from benchmarks.cross_site.site_tuning import SITES

# The bits of each parameter in a message. Blocks of four-bit numbers also have a scale.
FLOAT32_BITS, INT4_BITS, SIGN_BITS = 32, 4.5, 1


class Training(NamedTuple):
    """What the times depend on.

    Attributes:
      parameters: the size of the model.
      step_seconds: the time for which a step computes.
      site_seconds: the time of a step at the sites, with its share of their pauses.
    """

    parameters: float
    step_seconds: float
    site_seconds: float


def count_ring_bits(parameters: float, bits: float) -> float:
    """What a site sends in one ring all-reduce. It receives as much at the same time.

    >>> count_ring_bits(1000, 32)
    48000.0
    """
    return 2 * (SITES - 1) / SITES * parameters * bits


def count_round_bits(parameters: float) -> float:
    """What a site moves in a round: it uploads its signs, and then downloads those of all others."""
    return SITES * parameters * SIGN_BITS


def describe_h100s(parameters: float, tokens: int = 2**17) -> Training:
    """Sites of eight H100s, which train on `tokens` in a step at 40 % of their peak in bfloat16.

    >>> round(describe_h100s(1e9).step_seconds, 3)
    0.248
    """
    seconds = 6 * parameters * tokens / (8 * 0.4 * 989e12)
    return Training(parameters, seconds, seconds)


def compute_rates(training: Training, period: int, delay: int) -> dict[str, float]:
    """The rates in bits per second at which the order of the alternatives changes.

    >>> rates = compute_rates(Training(1000, 1.0, 2.0), period=6, delay=5)
    >>> [round(rate) for rate in rates.values()]
    [24000, 3375, 800, 174]
    """
    parameters, step_seconds, site_seconds = training
    round_bits = count_round_bits(parameters)
    # A single site needs the steps of all sites. The sites train for a part of the period between exchanges.
    steps_per_exchange = SITES * period - (period - delay)
    return {
        "float32 gradients finish first above": count_ring_bits(parameters, FLOAT32_BITS)
        / site_seconds,
        "four-bit gradients finish first above": count_ring_bits(parameters, INT4_BITS)
        / site_seconds,
        "the delay hides the exchange of the sites above": round_bits / (delay * step_seconds),
        "one site with all tokens finishes first below": round_bits
        / (steps_per_exchange * step_seconds),
    }


def format_rate(bits_per_second: float) -> str:
    """A rate with two digits.

    >>> format_rate(193.2e9), format_rate(0.4567e6)
    ('190 Gbit/s', '0.46 Mbit/s')
    """
    unit, size = ("Gbit/s", 1e9) if bits_per_second >= 1e9 else ("Mbit/s", 1e6)
    rounded = float(f"{bits_per_second / size:.2g}")
    return f"{rounded:g} {unit}"
