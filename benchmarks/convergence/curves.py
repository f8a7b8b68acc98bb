"""Draws a metric of several configs against steps: in one plot, or in a small one each if they are many."""

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jaxdist.run.reports.svg_curves import spread_apart

# Readable on white and on black.
INK = "#7d8590"
COLORS = ("#2f81f7", "#db6d28", "#3fb950", "#e5534b", "#a371f7", "#c69026", "#2aa1b3", "#d75fa6")
WIDTH, FONT_POINTS = 7, 9
COLUMNS = 5  # of panels
STYLE: dict[Any, Any] = {
    "svg.fonttype": "none",
    "svg.hashsalt": "curves",
    "font.size": FONT_POINTS,
    "path.simplify": True,
    **dict.fromkeys(("text.color", "axes.edgecolor", "axes.labelcolor"), INK),
    **dict.fromkeys(("xtick.color", "ytick.color"), INK),
    **dict.fromkeys(("axes.spines.top", "axes.spines.right"), False),
}
# One after another the evaluations of a run, as (step, value).
Curve = Sequence[tuple[float, float]]


def draw(curves: Mapping[str, Sequence[Curve]], file: Path, *, metric: str) -> None:
    """Writes the plot. It has no date, so the same curves give the same file.

    The line is the mean over the seeds, and the band reaches from the lowest to the highest seed. The first
    quarter of each run may lie outside the picture, which else would mostly show the first steps. Where there
    are more configs than colors, each has a panel, with the means of all others behind it.

    Args:
      curves: for each config the curve of each seed; all seeds are evaluated after the same steps.
      file: the .svg file to write.
      metric: the label of the vertical axis.
    """
    import matplotlib as mpl
    from matplotlib.figure import Figure

    with mpl.rc_context(STYLE):
        order = sorted(curves, key=lambda name: np.mean([seed[-1][1] for seed in curves[name]]))
        lines = {name: _line(curves[name]) for name in order}
        many = len(lines) > len(COLORS)
        rows = -(-len(lines) // COLUMNS)
        height = 0.5 + 1.1 * rows if many else 2.5
        figure = Figure(figsize=(WIDTH, height), layout="constrained")
        if many:
            _draw_panels(figure.subplots(rows, COLUMNS, sharex=True, sharey=True).ravel(), lines)
            figure.supxlabel("step", fontsize=FONT_POINTS, color=INK)
            figure.supylabel(metric, fontsize=FONT_POINTS, color=INK)
        else:
            axes = figure.subplots()
            _draw_together(axes, lines)
            axes.set(xlabel="step", ylabel=metric)
        figure.savefig(file, transparent=True, metadata={"Date": None})


class Line(NamedTuple):
    """The curve of a config.

    Attributes:
      steps: after which it was evaluated.
      values: `[seeds, steps]`.
    """

    steps: np.ndarray
    values: np.ndarray


def _line(seeds: Sequence[Curve]) -> Line:
    steps = np.array([step for step, _ in seeds[0]])
    return Line(steps, np.array([[value for _, value in seed] for seed in seeds]))


def _draw(axes: Any, line: Line, color: str) -> None:
    low, high = line.values.min(0), line.values.max(0)
    axes.fill_between(line.steps, low, high, color=color, alpha=0.15, linewidth=0)
    axes.plot(line.steps, line.values.mean(0), color=color, linewidth=1.3, marker="o", markersize=2)


def _set_limits(axes: Any, lines: Iterable[Line]) -> None:
    """Shows all steps, and all values but those of the first quarter of each run."""
    seen = [line.values[:, line.steps >= line.steps[-1] / 4] for line in lines]
    low, high = min(map(np.min, seen)), max(map(np.max, seen))
    margin = 0.04 * (high - low) or 1.0
    axes.set_ylim(low - margin, high + margin)
    axes.set_xlim(0, 1.005 * max(line.steps[-1] for line in lines))


def _draw_panels(places: Any, lines: Mapping[str, Line]) -> None:
    """A panel for each config, in the order of their last values."""
    for axes, (name, line) in zip(places, lines.items(), strict=False):
        for other in lines.values():
            axes.plot(other.steps, other.values.mean(0), color=INK, alpha=0.3, linewidth=0.6)
        _draw(axes, line, COLORS[0])
        axes.set_title(name, fontsize=FONT_POINTS)
    for axes in places[len(lines) :]:
        axes.remove()
    _set_limits(places[0], lines.values())


def _draw_together(axes: Any, lines: Mapping[str, Line]) -> None:
    """All configs in one panel, each labelled beside its end."""
    ends = {}
    for color, (name, line) in zip(COLORS, lines.items(), strict=False):
        _draw(axes, line, color)
        ends[name] = (line.steps[-1], line.values[:, -1].mean(), color)
    _set_limits(axes, lines.values())
    _label(axes, ends, last=max(step for step, _, _ in ends.values()))


def _label(axes: Any, ends: Mapping[str, tuple[float, float, str]], *, last: float) -> None:
    """Writes each name at the right margin, and a thin line to the end of its curve, dotted if it is far."""
    low, high = axes.get_ylim()
    wanted = [(value - low) / (high - low) for _, value, _ in ends.values()]
    # The labels need this part of the height of the axes; the margins of the figure hold the other axis.
    line = 1.15 * FONT_POINTS / 72 / (axes.figure.get_figheight() - 0.5)
    for (name, (step, value, color)), height in zip(
        ends.items(), spread_apart(wanted, 0, 1, gap=line), strict=True
    ):
        axes.annotate(
            name,
            (step, value),
            (1.05, height),
            textcoords="axes fraction",
            color=color,
            va="center",
            arrowprops={
                "arrowstyle": "-",
                "color": color,
                "linewidth": 0.5,
                "linestyle": "-" if step == last else ":",
                "shrinkA": 0,
                "shrinkB": 0,
                "relpos": (0, 0.5),
            },
        )
