"""Times warm programs in turn, and formats the ratios of such timings.

Tables give absolute values. The programs of a table take turns in several rounds. The first program's figure
is its median, and each other figure is that median times the median ratio within a round. Quartiles follow in
parentheses if they are more than 10 % away. The baseline is timed twice, and the difference shows the noise.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import numpy as np

from jaxdist.utils.timing import time_in_turns


def seconds_when_warm(
    programs: Mapping[str, Callable[[], Any]], rounds: int
) -> dict[str, np.ndarray]:
    """Like `time_in_turns`, but each timed turn follows an untimed one of the same program, as in training.

    A virtual machine returns free memory to its host within seconds. A program that has waited for the
    others must first get that back, which can take a fifth as long as a step.
    """
    measured: dict[str, list[float]] = {name: [] for name in programs}
    for _ in range(rounds):
        for name, program in programs.items():
            measured[name].extend(time_in_turns({name: program}, 1)[name])
    return {name: np.array(values) for name, values in measured.items()}


def figure(value: float) -> str:
    """A value with three significant digits, or without decimals if it has more.

    >>> [figure(x) for x in (1386.7, 55.34, 2.0, 0.4512)]
    ['1,387', '55.3', '2.00', '0.45']
    """
    return f"{value:,.{0 if value >= 100 else 1 if value >= 10 else 2}f}"


def scaled(reference: float, ratios: np.ndarray) -> str:
    """The figure of a program, from that of the reference and from their ratio in each round.

    The ratio within a round does not depend on how busy the machine was. The quartiles are added if one of
    them is more than a tenth away from the median.

    >>> steady, noisy = np.array([0.5, 0.95, 1.0, 1.05, 7.0]), np.array([0.5, 0.8, 1.0, 1.1, 7.0])
    >>> scaled(200, steady), scaled(200, noisy)
    ('200', '200 (160–220)')
    """
    low, middle, high = reference * np.percentile(ratios, (25, 50, 75))
    wide = max(high - middle, middle - low) > middle / 10
    return figure(middle) + (f" ({figure(low)}–{figure(high)})" if wide else "")


def describe_ratios(ratios: np.ndarray) -> str:
    """The median of the ratios within the rounds, and their quartiles.

    >>> describe_ratios(np.array([0.5, 0.95, 1.0, 1.05, 7.0]))
    '1.00 (0.95–1.05)'
    """
    low, middle, high = np.percentile(ratios, (25, 50, 75))
    return f"{middle:.2f} ({low:.2f}–{high:.2f})"


def noise(ratios: Iterable[float]) -> str:
    """A sentence about the ratios between two copies of the reference.

    >>> noise([0.93, 1.1])
    'Two copies of the same program differed by up to 10 %.'
    """
    most = max(abs(ratio - 1) for ratio in ratios)
    return f"Two copies of the same program differed by up to {100 * most:.0f} %."
