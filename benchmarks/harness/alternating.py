"""Formats the timings of programs that have taken turns.

Tables give absolute values. The programs of a table take turns in several rounds. The first program's figure
is its median, and each other figure is that median times the median ratio within a round. Quartiles follow in
parentheses if they are more than 10 % away. The baseline is timed twice, and the difference shows the noise.
"""

from collections.abc import Iterable

import numpy as np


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


def noise(ratios: Iterable[float]) -> str:
    """A sentence about the ratios between two copies of the reference.

    >>> noise([0.93, 1.1])
    'Two copies of the same program differed by up to 10 %.'
    """
    most = max(abs(ratio - 1) for ratio in ratios)
    return f"Two copies of the same program differed by up to {100 * most:.0f} %."
