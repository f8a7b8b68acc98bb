"""Draws the mean and the standard deviation over the seeds of each setting, as a figure for a paper."""

import io
import re
import textwrap
from collections.abc import Mapping, Sequence
from typing import Any

import matplotlib
import numpy as np
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.ticker import EngFormatter, MaxNLocator

from jaxdist.run.reports.comparison import final_values
from jaxdist.run.reports.plots import literal
from jaxdist.run.reports.ranking import runs_of
from jaxdist.run.reports.seeds import Curve, Group, curve
from jaxdist.run.reports.short_names import Names, short_names
from jaxdist.storage.metric_records import DISTANCE, metric_names
from jaxdist.terminal import printable

MOST = 6  # The most metrics in an overview.
COLUMN_INCHES, PAGE_INCHES = 3.25, 6.75  # The widths in a two-column paper.
LOG_RATIO = 10  # Costs that differ by more than this factor get a logarithmic axis.
AXES = {
    "step": "steps",
    "bytes_sent": "bytes sent per worker",
    "seconds": "wall seconds",
    "simulated_seconds": "simulated seconds",
}
# The palette of Okabe and Ito, which color-blind readers can tell apart, with gray in place of yellow, which
# is faint on white.
COLORS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#000000", "#888888")
DASHES = ("-", (0, (4, 1.5)), (0, (1, 1)), (0, (4, 1, 1, 1)))
MARKERS = "os^DvPX*<"
STYLE: Any = {
    "font.size": 8,
    "legend.fontsize": 7,
    "legend.title_fontsize": 7,
    "xtick.labelsize": 7,
    "ytick.labelsize": 7,
    "axes.linewidth": 0.6,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "lines.linewidth": 1.1,
    "lines.markersize": 3,
    "text.usetex": False,
    "savefig.bbox": "standard",
    "pdf.fonttype": 42,  # Publishers reject Type 3 fonts.
    "svg.hashsalt": "jaxdist",
}
# Without a date the same runs give the same file.
METADATA: Mapping[str, Any] = {"pdf": {"CreationDate": None}, "svg": {"Date": None}}


def overview(groups: Sequence[Group]) -> tuple[list[str], dict[str, str]]:
    """Selects the default plots: the loss and the first metrics, against all shared axes but wall time."""
    lasts = [final_values(run) for run in runs_of(groups)]
    known = [cost for cost in AXES if cost != "seconds" and all(cost in last for last in lasts)]
    return ["loss", *metric_names(lasts)[:MOST]], {cost: AXES[cost] for cost in known}


def draw(
    groups: Sequence[Group],
    metrics: Sequence[str],
    costs: Mapping[str, str],
    *,
    kind: str = "png",
    names: Names | None = None,
    width_inches: float | None = None,
) -> bytes:
    """A figure with a row for each metric and a column for each cost, and the legend below.

    Args:
      groups: the result of `seeds.grouped`.
      metrics: the fields of the metrics records to plot.
      costs: the label of each horizontal axis, by its field.
      kind: a format of matplotlib.
      names: a name for each group. None takes their `short_names`.
      width_inches: the width of the figure. None means a column's width for one cost, and otherwise the
        page's width.
    """
    names = names or short_names(groups)
    width = width_inches or (COLUMN_INCHES if len(costs) == 1 else PAGE_INCHES)
    height = len(metrics) * min(max(0.68 * width / len(costs), 1.5), 3.0)
    styles = _styles(names)
    with matplotlib.rc_context(STYLE):
        figure = Figure(figsize=(width, height), layout="constrained", dpi=300)
        grid = figure.subplots(len(metrics), len(costs), squeeze=False, sharex="col", sharey="row")
        curves = [
            [(made, style) for i, style in styles.items() if (made := curve(groups[i], metric))]
            for metric in metrics
        ]
        for row, metric, lines in zip(grid, metrics, curves, strict=True):
            for axes, cost in zip(row, costs, strict=True):
                _draw_lines(axes, lines, cost)
            row[0].set_ylabel(_wrapped(re.sub("[/_]", " ", metric), 28))
            values = np.concatenate([[], *(made.mean for made, _ in lines)])
            is_loss = metric in ("loss", DISTANCE) and len(values)
            if is_loss and 0 < 10 * values.min() < values.max():
                row[0].set(yscale="log", ylim=(values.min() / 1.5, values.max() * 1.5))
        for axes, (cost, label) in zip(grid[-1], costs.items(), strict=True):
            _scale(axes, cost, [made for lines in curves for made, _ in lines])
            axes.set_xlabel(_wrapped(label, 40))
        figure.set_figheight(height + _legend(figure, names, styles))
        file = io.BytesIO()
        figure.savefig(file, format=kind, dpi=300, metadata=METADATA.get(kind))
    return file.getvalue()


def _styles(names: Names) -> dict[int, dict[str, Any]]:
    """Assigns a line style to each group by the order of the names, so styles do not depend on results.

    If two options vary, one sets the color and the other the dashes. Markers are for printing in gray.
    """

    def natural(text: str) -> tuple[Any, ...]:
        is_number = re.fullmatch(r"-?\d+\.?\d*(e[-+]?\d+)?", text)
        return (0, float(text)) if is_number else (1, text.casefold())

    order = sorted(range(len(names.values)), key=lambda i: [*map(natural, names.values[i])])
    rows = [names.values[i] for i in order]
    firsts, rests = (
        [*dict.fromkeys(row[part] for row in rows)] for part in (slice(1), slice(1, None))
    )
    rests.sort(key=lambda rest: [*map(natural, rest)])
    is_grid = len({*rows}) == len(rows) and len(rests) <= len(DASHES)
    styles = {}
    for place, (i, row) in enumerate(zip(order, rows, strict=True)):
        color, dash = (firsts.index(row[:1]), rests.index(row[1:])) if is_grid else (place, 0)
        styles[i] = {
            "color": COLORS[color % len(COLORS)],
            "marker": MARKERS[color % len(MARKERS)],
            "linestyle": DASHES[(dash + color // len(COLORS)) % len(DASHES)],
        }
    return styles


def _draw_lines(axes: Any, lines: Sequence[tuple[Curve, Mapping[str, Any]]], cost: str) -> None:
    for place, (made, style) in enumerate(lines):
        if (x := made.costs.get(cost)) is None:
            continue
        # The markers of overlapping lines alternate.
        every = -(-len(x) // 4)
        axes.plot(
            x, made.mean, markevery=(place * max(every // len(lines), 1) % every, every), **style
        )
        low, high = made.mean - made.deviation, made.mean + made.deviation
        if len(x) == 1:
            axes.vlines(x, low, high, color=style["color"])
        elif made.deviation.any():
            axes.fill_between(x, low, high, color=style["color"], alpha=0.15, linewidth=0)
    axes.grid(alpha=0.3, linewidth=0.5)


def _scale(axes: Any, cost: str, curves: Sequence[Curve]) -> None:
    """Sets the scale and the ticks of a horizontal axis."""
    ends = [made.costs[cost][-1] for made in curves if cost in made.costs]
    if cost != "step" and 0 < LOG_RATIO * min(ends, default=0) < max(ends, default=0):
        axes.set_xscale("log")
    else:
        axes.xaxis.set_major_locator(MaxNLocator(5, steps=[1, 2, 5, 10], integer=cost == "step"))
    if cost == "bytes_sent":
        axes.xaxis.set_major_formatter(EngFormatter("B"))
    elif cost == "step" and max(ends, default=0) >= 10_000:
        axes.xaxis.set_major_formatter(EngFormatter(sep=""))


def _legend(figure: Figure, names: Names, styles: Mapping[int, Mapping[str, Any]]) -> float:
    """Puts the legend below the axes, in as many columns as fit; returns its height in inches."""
    letters, texts = int(15 * figure.get_figwidth()) - 8, names.texts
    handles = [Line2D([], [], **style) for style in styles.values()]
    labels = [_wrapped(texts[i], letters) for i in styles]
    columns = min(len(labels), 6)
    while True:
        legend = figure.legend(
            handles,
            labels,
            title=_wrapped(names.title, letters),
            loc="outside lower center",
            # No more columns than these rows need.
            ncols=-(-len(labels) // -(-len(labels) // columns)),
            frameon=False,
            handlelength=2.8,
            columnspacing=1.2,
            labelspacing=0.3,
            borderpad=0,
        )
        box = legend.get_window_extent()
        if columns == 1 or box.width < 0.98 * figure.bbox.width:
            return box.height / figure.dpi
        legend.remove()
        columns -= 1


def _wrapped(text: str, letters: int) -> str:
    lines = textwrap.wrap(printable(text), letters)
    return "\n".join(map(literal, lines))
