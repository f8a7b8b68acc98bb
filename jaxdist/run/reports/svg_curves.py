"""Draws lines with bands as SVG, with their names at their ends if all of them fit.

The script of page.html shows the values under the pointer from attributes that matplotlib does not write.
"""

import html
import itertools
import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
from matplotlib.ticker import MaxNLocator

WIDTH, HEIGHT = 400, 244
TOP, BOTTOM = 10, 222  # the edges of the plot
LETTER = 7  # The pixels of an ordinary character, in a wide font.
NAMES_WIDTH = 16 * LETTER  # The most pixels of a name next to its line.
MARGIN = 20  # The pixels to the right of a plot, for half of the last tick's text.
GAP = 13  # The pixels between two names.
COLORS = 8  # The colors of the style sheet. Further lines are dashed.
EXPLOSION_RATIO = 10  # A diverged line that exceeds all others by this factor leaves the plot.


class Line(NamedTuple):
    """A line of a plot.

    Attributes:
      number: the number of the group, which chooses its color.
      name: the name of the group.
      label: a shorter name, to stand beside the line.
      x: the cost at each point.
      y: the metric at each point.
      deviation: half of the height of the band at each point.
      has_diverged: whether a run of the group has diverged.
    """

    number: int
    name: str
    label: str
    x: np.ndarray
    y: np.ndarray
    deviation: np.ndarray
    has_diverged: bool = False


class Axis(NamedTuple):
    """An axis: `pixel(values)` returns their positions, and the ticks are pairs of position and text."""

    pixel: Callable[[np.ndarray], np.ndarray]
    ticks: list[tuple[float, str]]


def draw(lines: Sequence[Line], *, title: str, log_y: bool) -> str:
    """Draws lines as an SVG element. Its colors and fonts are in page.html.

    The x-axis is logarithmic if the ends of the lines differ by more than a factor of ten. Points with zero
    cost are then left out. Lines have no names unless `has_room_for_names`.

    Args:
      lines: may be empty.
      title: the text for screen readers.
      log_y: whether the y-axis is logarithmic.
    """
    has_names = has_room_for_names(lines)
    ends = [line.x[-1] for line in lines if line.x[-1] > 0]
    log_x = bool(ends) and max(ends) > 10 * min(ends)
    if log_x:
        lines = [
            line._replace(x=line.x[kept], y=line.y[kept], deviation=line.deviation[kept])
            for line in lines
            if (kept := line.x > 0).any()
        ]
    parts = [f'<svg viewBox="0 0 {WIDTH} {HEIGHT}" role="img" aria-label="{html.escape(title)}">']
    if lines:
        xs = np.concatenate([line.x for line in lines])
        fitted = _drop_exploding(lines)
        ys = np.concatenate([line.y for line in fitted])
        edges = [ys, *(line.y + sign * line.deviation for line in fitted for sign in (-1, 1))]
        heights = ys if log_y else np.concatenate(edges)
        y_axis = axis(heights, BOTTOM, TOP, log=log_y)
        left = 6 + max([5 * LETTER, *(measure_text(text) for _, text in y_axis.ticks)])
        right = WIDTH - MARGIN
        if has_names:
            right = min(right, WIDTH - 10 - max(measure_text(line.label) for line in lines))
        x_axis = axis(xs if log_x else np.append(xs, 0), left, right, log=log_x)
        parts += _grid(x_axis, y_axis, left, right)
        parts += _drawn(lines, x_axis, y_axis, right if has_names else None)
    return "".join([*parts, '<circle class="mark" r="4" visibility="hidden"/></svg>'])


def _drop_exploding(lines: Sequence[Line]) -> Sequence[Line]:
    """The lines that the y-axis covers. One that explodes would flatten the others."""
    peaks = [abs(line.y).max() for line in lines if not line.has_diverged]
    if not peaks:
        return lines
    return [line for line in lines if abs(line.y).max() <= EXPLOSION_RATIO * max(peaks)]


def has_room_for_names(lines: Sequence[Line]) -> bool:
    """Whether the whole name of every line fits next to it. Otherwise the page adds a legend."""
    is_short = all(measure_text(line.label) <= NAMES_WIDTH for line in lines)
    return is_short and len(lines) <= (BOTTOM - TOP) // GAP


def measure_text(text: str) -> int:
    """An upper bound on the pixels that a text takes, since the reader's font is unknown.

    >>> measure_text("ring"), measure_text("WWWW")
    (28, 48)
    """
    wide = sum(x.isupper() or x in "mw%@#&+=<>^~" or not x.isascii() for x in text)
    return LETTER * len(text) + 5 * wide


def name_classes(number: int) -> str:
    """The classes of the style sheet that give a group its color and its dashes."""
    return f"c{number % COLORS}{' dashed' if number // COLORS % 2 else ''}"


def axis(values: np.ndarray, start: float, end: float, *, log: bool) -> Axis:
    """An axis for some values, with at most six ticks.

    Args:
      values: all that are shown.
      start: the place of the smallest one.
      end: the place of the largest one.
      log: whether the axis is logarithmic; then all values are positive.

    Example:
      >>> [text for _, text in axis(np.array([0, 1900]), 0, 100, log=False).ticks]
      ['0', '500', '1k', '1.5k']
      >>> axis(np.array([1, 100]), 0, 100, log=True).ticks
      [(0.0, '1'), (50.0, '10'), (100.0, '100')]
    """
    low, high = float(values.min()), float(values.max())
    if low == high:
        low, high = (low / 2, 2 * high) if log else (low - 0.5, high + 0.5)
    scale = np.log10 if log else np.asarray

    def pixel(numbers: np.ndarray) -> np.ndarray:
        share = (scale(np.clip(numbers, low, high)) - scale(low)) / (scale(high) - scale(low))
        return start + share * (end - start)

    ticks = _powers(low, high) if log else []
    if len(ticks) < 2:
        ticks = list(MaxNLocator(5, steps=[1, 2, 5, 10]).tick_values(low, high))
    ticks = [tick for tick in ticks if low <= tick <= high]
    return Axis(pixel, [(float(pixel(np.asarray(tick))), short(tick)) for tick in ticks])


def _powers(low: float, high: float) -> list[float]:
    """At most six round numbers for a logarithmic axis: powers of ten, or 1, 3, 10, or 1, 2, 5, 10."""
    exponents = range(math.floor(math.log10(low)), math.ceil(math.log10(high)) + 1)
    ticks: list[float] = []
    for digits in ((1,), (1, 3), (1, 2, 5)):
        ticks = [digit * 10.0**n for n in exponents for digit in digits]
        ticks = [tick for tick in ticks if low <= tick <= high]
        if len(ticks) > 2:
            break
    return ticks[:: -(-len(ticks) // 6) or 1]


def short(value: float) -> str:
    """Formats a number in few characters.

    >>> [short(value) for value in (0.0, 0.955, 20_000, 1.5e6, -3e9, 1e-7, 1e20)]
    ['0', '0.955', '20k', '1.5M', '-3G', '1e-07', '1e+20']
    """
    for size, letter in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if size <= abs(value) < 1e12:
            return f"{value / size:.4g}{letter}"
    return f"{value:.4g}"


def _grid(x_axis: Axis, y_axis: Axis, left: int, right: int) -> list[str]:
    parts = []
    for y, text in y_axis.ticks:
        parts.append(f'<path class="grid" d="M{left} {y:.1f}H{right}"/>')
        parts.append(f'<text class="y" x="{left - 5}" y="{y + 4:.1f}">{text}</text>')
    for x, text in x_axis.ticks:
        parts.append(f'<path class="grid" d="M{x:.1f} {BOTTOM}v4"/>')
        parts.append(f'<text class="x" x="{x:.1f}" y="{BOTTOM + 17}">{text}</text>')
    return parts


def _drawn(lines: Sequence[Line], x_axis: Axis, y_axis: Axis, right: int | None) -> list[str]:
    """Draws the lines, and their names beyond the edge `right` unless that is None."""
    last = [float(y_axis.pixel(line.y[-1:])[0]) for line in lines]
    places = spread_apart(last, TOP, BOTTOM)
    parts = []
    for i, line in enumerate(lines):
        x, y = x_axis.pixel(line.x), y_axis.pixel(line.y)
        color = f"color {name_classes(line.number)}"
        parts.append(
            f'<g class="{color}" data-run="{line.number}"><title>{html.escape(line.name)}</title>'
        )
        if line.deviation.any():
            above = y_axis.pixel(line.y + line.deviation)
            below = y_axis.pixel(line.y - line.deviation)
            around = _points(np.append(x, x[::-1]), np.append(above, below[::-1]))
            parts.append(f'<polygon points="{around}"/>')
        parts.append(f'<polyline points="{_points(x, y)}"/>')
        parts.append(f'<circle cx="{x[-1]:.1f}" cy="{y[-1]:.1f}" r="2.5"/>')
        if right is not None:
            parts.append(
                f'<path class="leader" d="M{x[-1]:.1f} {y[-1]:.1f}H{right}L{right + 8} {places[i]:.1f}"/>'
                f'<text x="{right + 10}" y="{places[i] + 4:.1f}">{html.escape(line.label)}</text>'
            )
        parts.append("</g>")
    return parts


def _points(x: np.ndarray, y: np.ndarray) -> str:
    return " ".join(f"{a:.1f},{b:.1f}" for a, b in zip(x, y, strict=True))


def spread_apart(
    places: Sequence[float], low: float, high: float, *, gap: float = GAP
) -> list[float]:
    """Moves positions apart until names fit between them, in the same order and within limits.

    >>> spread_apart([50, 51, 10], 0, 60)
    [47, 60, 10]
    """
    order = sorted(range(len(places)), key=lambda i: places[i])
    moved = list(places)
    for before, i in itertools.pairwise(order):
        moved[i] = max(moved[i], moved[before] + gap)
    limit = high
    for i in reversed(order):
        moved[i] = max(low, min(moved[i], limit))
        limit = moved[i] - gap
    return moved
