"""Computes on which links the sites finish before their alternatives. Nothing here is measured.

    python -m benchmarks link_rates                                       # the model of four_sites
    python -m benchmarks link_rates --parameters 135e6 --step-seconds 2   # your own

Four sites train with `--recipe one_bit`. Each has a link of its own, with the same rate in both directions,
and without latency or headers. Data parallelism has a ring all-reduce that overlaps perfectly with the step.
"""

import math

from benchmarks.cross_site.site_tuning import CONFIG, SITES
from jaxdist.errors import Refused
from jaxdist.run.config import config_module

RECIPE = "one_bit"
# The bits of each parameter in a message. Blocks of four-bit numbers also have a scale.
FLOAT32_BITS, INT4_BITS, SIGN_BITS = 32, 4.5, 1


def count_ring_bits(parameters: float, bits: float) -> float:
    """What a site sends in one ring all-reduce. It receives as much at the same time.

    >>> count_ring_bits(1000, 32)
    48000.0
    """
    return 2 * (SITES - 1) / SITES * parameters * bits


def compute_h100_step_seconds(parameters: float) -> float:
    """The time in which eight H100s train on 131,072 tokens, at 40 % of their peak in bfloat16.

    >>> round(compute_h100_step_seconds(1e9), 3)
    0.248
    """
    operations = 6 * parameters * 131_072
    return operations / (8 * 0.4 * 989e12)


def compute_rates(
    parameters: float, step_seconds: float, *, period: int, delay: int
) -> dict[str, float]:
    """The rates in bits per second at which the order of the alternatives changes.

    >>> rates = compute_rates(1000, 1.0, period=6, delay=5)
    >>> [round(rate) for rate in rates.values()]
    [48000, 6750, 800, 174]
    """
    float32_bits = count_ring_bits(parameters, FLOAT32_BITS)
    int4_bits = count_ring_bits(parameters, INT4_BITS)
    # In a round, a site uploads its signs, and then downloads those of all others.
    round_bits = SITES * parameters * SIGN_BITS

    # A round of waiting sites is an exchange, and the steps that do not overlap with it.
    single_site_seconds = SITES * period * step_seconds
    longest_exchange = single_site_seconds - (period - delay) * step_seconds
    return {
        "float32 gradients are as fast as the sites above": float32_bits / step_seconds,
        "four-bit gradients are as fast as the sites above": int4_bits / step_seconds,
        "the sites never wait above": round_bits / (delay * step_seconds),
        "one site with all the data finishes first below": round_bits / longest_exchange,
    }


def format_rate(bits_per_second: float) -> str:
    """A rate with two digits.

    >>> format_rate(193.2e9), format_rate(0.4567e6)
    ('190 Gbit/s', '0.46 Mbit/s')
    """
    unit, size = ("Gbit/s", 1e9) if bits_per_second >= 1e9 else ("Mbit/s", 1e6)
    rounded = float(f"{bits_per_second / size:.2g}")
    return f"{rounded:g} {unit}"


def measure(*, parameters: float = 1_017_216, step_seconds: float = 0.2) -> str:
    """Computes the rates for a model, and for 1B parameters on eight H100s a site.

    Args:
      parameters: the size of the model
      step_seconds: the time for which a site computes one step
    """
    for flag, value in {"--parameters": parameters, "--step-seconds": step_seconds}.items():
        if not 0 < value < math.inf:
            raise Refused(f"{flag} {value:g}: expected a positive number")

    recipe = config_module.load(CONFIG).RECIPES[RECIPE]
    schedule = {"period": recipe["period"], "delay": recipe["delay"]}
    given = compute_rates(parameters, step_seconds, **schedule)
    large = compute_rates(1e9, compute_h100_step_seconds(1e9), **schedule)

    lines = [
        f"| computed rate of each site's own link | {parameters:,.0f} parameters, "
        f"steps of {step_seconds:g} s | 1B parameters, eight H100s a site |",
        "|---|--:|--:|",
    ]
    for name in given:
        lines.append(f"| {name} | {format_rate(given[name])} | {format_rate(large[name])} |")
    return "\n".join(lines)
