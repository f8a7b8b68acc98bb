"""Computes on which links the sites finish before their alternatives. Nothing here is measured.

    python -m benchmarks link_rates    # the model of four_sites
    python -m benchmarks link_rates --parameters 135e6 --step-seconds 2 --sites 8

The sites train with `--recipe one_bit`. Each has a link of its own, with the same rate in both directions,
and without latency, headers or snapshots. Data parallelism has a ring all-reduce that overlaps perfectly with
the step.
"""

import math
import sys

from benchmarks.cross_site.site_tuning import CONFIG, SITES
from jaxdist.errors import Refused
from jaxdist.run.config import command_line, config_module

RECIPE = "one_bit"
# The bits of each parameter in a message. Blocks of four-bit numbers also have a scale.
FLOAT32_BITS, INT4_BITS, SIGN_BITS = 32, 4.5, 1


def count_ring_bits(parameters: float, bits: float, sites: int) -> float:
    """What a site sends in one ring all-reduce. It receives as much at the same time.

    >>> count_ring_bits(1000, 32, sites=4)
    48000.0
    """
    return 2 * (sites - 1) / sites * parameters * bits


def compute_h100_step_seconds(parameters: float) -> float:
    """The time in which eight H100s train on 131,072 tokens, at 40 % of their peak in bfloat16.

    >>> round(compute_h100_step_seconds(1e9), 3)
    0.248
    """
    operations = 6 * parameters * 131_072
    return operations / (8 * 0.4 * 989e12)


def compute_rates(
    parameters: float, step_seconds: float, *, sites: int, period: int, delay: int
) -> dict[str, float]:
    """The rates in bits per second at which the order of the alternatives changes.

    >>> rates = compute_rates(1000, 1.0, sites=4, period=6, delay=5)
    >>> [round(rate) for rate in rates.values()]
    [48000, 6750, 800, 174]
    """
    float32_bits = count_ring_bits(parameters, FLOAT32_BITS, sites)
    int4_bits = count_ring_bits(parameters, INT4_BITS, sites)
    # In a round, a site uploads its signs, and then downloads those of all others.
    round_bits = sites * parameters * SIGN_BITS

    # A round of waiting sites is an exchange, and the steps that do not overlap with it.
    single_site_seconds = sites * period * step_seconds
    longest_exchange = single_site_seconds - (period - delay) * step_seconds
    return {
        "A: from this rate on, float32 gradients never wait": float32_bits / step_seconds,
        "B: from this rate on, four-bit gradients never wait": int4_bits / step_seconds,
        "C: from this rate on, the sites never wait": round_bits / (delay * step_seconds),
        "D: below this rate, one site with all the data finishes first": round_bits
        / longest_exchange,
    }


def format_rate(bits_per_second: float) -> str:
    """A rate with two digits.

    >>> format_rate(193.2e9), format_rate(0.4567e6)
    ('190 Gbit/s', '0.46 Mbit/s')
    """
    unit, size = ("Gbit/s", 1e9) if bits_per_second >= 1e9 else ("Mbit/s", 1e6)
    rounded = float(f"{bits_per_second / size:.2g}")
    return f"{rounded:g} {unit}"


def format_rates(
    *, parameters: float = 1_017_216, step_seconds: float = 0.2, sites: int = SITES
) -> str:
    """Computes the rates for a model, and for 1B parameters on eight H100s a site.

    Args:
      parameters: the size of the model
      step_seconds: the time for which a site computes one step
      sites: their number
    """
    for flag, value in {"--parameters": parameters, "--step-seconds": step_seconds}.items():
        if not 0 < value < math.inf:
            raise Refused(f"{flag} {value:g}: expected a positive number")
    if sites < 2:
        raise Refused(f"--sites {sites}: expected at least 2")

    recipe = config_module.load(CONFIG).RECIPES[RECIPE]
    training = {"sites": sites, "period": recipe["period"], "delay": recipe["delay"]}
    given = compute_rates(parameters, step_seconds, **training)
    large = compute_rates(1e9, compute_h100_step_seconds(1e9), **training)

    lines = [
        f"| computed for {sites} sites, each with its own link | {parameters:,.0f} parameters, "
        f"steps of {step_seconds:g} s | 1B parameters, eight H100s a site |",
        "|---|--:|--:|",
    ]
    for name in given:
        lines.append(f"| {name} | {format_rate(given[name])} | {format_rate(large[name])} |")
    return "\n".join(lines)


def main() -> None:
    """Prints the table for the options of the command line."""
    try:
        bound = command_line.read(
            format_rates, sys.argv[1:], program="python -m benchmarks link_rates"
        )
        print(format_rates(**bound.kwargs))
    except Refused as error:
        sys.exit(f"benchmarks: {error}")


if __name__ == "__main__":
    main()
