"""Computes on which links the sites and data parallelism never wait. Nothing here is measured.

    python -m benchmarks link_rates    # the model of four_sites
    python -m benchmarks link_rates --parameters 135e6 --step-seconds 2 --sites 8

The sites train with `--recipe one_bit`. Each has a link of its own, with the same rate in both directions,
and without latency, headers or snapshots. Data parallelism has a ring all-reduce that overlaps perfectly with
the step. The formulas are those of `jaxdist plan`.
"""

import math
import sys

from benchmarks.cross_site.site_tuning import CONFIG, SITES
from jaxdist.errors import Refused
from jaxdist.plan import site_rounds
from jaxdist.run.config import command_line, config_module

RECIPE = "one_bit"
ROWS = (
    "A: from this rate on, float32 gradients never wait",
    "B: from this rate on, four-bit gradients never wait",
    "C: from this rate on, the sites never wait",
)


def compute_h100_step_seconds(parameters: float) -> float:
    """The time in which eight H100s train on 131,072 tokens, at 40 % of their peak in bfloat16.

    >>> round(compute_h100_step_seconds(1e9), 3)
    0.248
    """
    operations = 6 * parameters * 131_072
    return operations / (8 * 0.4 * 989e12)


def format_rates(
    *, parameters: float = 1_017_216, step_seconds: float = 0.85, sites: int = SITES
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

    def format_column(parameters: float, step_seconds: float) -> list[str]:
        schedule = site_rounds.Schedule(recipe["period"], recipe["delay"], step_seconds)
        round_bits = site_rounds.count_transfers(sites) * parameters * site_rounds.SIGN_BITS
        rates = site_rounds.compute_rates(parameters, round_bits, schedule, sites=sites)
        shown = rates.float32, rates.int4, rates.sites
        return [site_rounds.format_rate(rate) for rate in shown if rate is not None]

    given = format_column(parameters, step_seconds)
    large = format_column(1e9, compute_h100_step_seconds(1e9))
    lines = [
        f"| computed for {sites} sites, each with its own link | {parameters:,.0f} parameters, "
        f"steps of {step_seconds:g} s | 1B parameters, eight H100s a site |",
        "|---|--:|--:|",
    ]
    lines += [f"| {' | '.join(cells)} |" for cells in zip(ROWS, given, large, strict=True)]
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
