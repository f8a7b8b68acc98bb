"""Draws the plots of a layout as a figure for a paper: means over seeds, with their standard deviation."""

import io
import itertools
import math
import re
import textwrap
from collections.abc import Mapping, Sequence
from typing import Any

import matplotlib
import numpy as np
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.ticker import (
    EngFormatter,
    LogLocator,
    MaxNLocator,
    NullFormatter,
    StrMethodFormatter,
)

from jaxdist.run.reports.axis_settings import NO_LIMITS, Limits
from jaxdist.run.reports.figure_layout import Layout, Line, Plot, XAxis
from jaxdist.run.reports.plots import literal
from jaxdist.run.reports.short_names import FORMULA, Names
from jaxdist.storage.metric_records import DISTANCE, SENT
from jaxdist.utils.terminal import printable

COLUMN_INCHES, PAGE_INCHES = 3.25, 6.75  # The widths in a two-column paper.
LOG_RATIO = 10  # Costs that differ by more than this factor get a logarithmic axis.
MOST_TICKS = 7  # An option with more values has ordinary ticks, and not one at each value.
LETTERS_PER_INCH = 15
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


class PaperFigure(Figure):
    """A figure that keeps its style when the user saves it, and that notebooks show without pyplot."""

    def savefig(self, *arguments: Any, **options: Any) -> None:
        """Saves the figure with fonts that publishers accept."""
        with matplotlib.rc_context(STYLE):
            super().savefig(*arguments, **options)

    def _repr_png_(self) -> tuple[bytes, dict[str, int]]:
        return encode(self, "png"), {"width": round(150 * self.get_figwidth())}


def encode(figure: Figure, kind: str) -> bytes:
    """The contents of a figure's file, in a format of matplotlib."""
    file = io.BytesIO()
    figure.savefig(file, format=kind, dpi=300, metadata=METADATA.get(kind))
    return file.getvalue()


def draw(layout: Layout) -> PaperFigure:
    """Draws the plots of a layout, and the legend below. Plots of one metric or cost share their axis."""
    design = layout.design
    columns = len(layout.rows[0])
    width = design.width_inches or (COLUMN_INCHES if columns == 1 else PAGE_INCHES)
    row_height = min(max(0.68 * width / columns, 1.5), 3.0)
    letters = int(LETTERS_PER_INCH * (width - 0.5) / columns)
    styles = _styles(layout.legend, has_lines=not layout.categories)
    with matplotlib.rc_context(STYLE):
        size = (width, len(layout.rows) * row_height)
        figure = PaperFigure(figsize=size, layout="constrained", dpi=300)
        y_letters = min(int(LETTERS_PER_INCH * (row_height - 0.3)), 28)
        drawn = _add_axes(figure, layout, x_letters=letters, y_letters=y_letters)
        for axes, plot in drawn:
            _draw_lines(axes, plot, styles, is_categorical=bool(layout.categories))
        for metric in design.metrics:
            _scale_y([pair for pair in drawn if pair[1].metric == metric], layout)
        for x_axis in design.x_axes:
            _scale_x([pair for pair in drawn if pair[1].x_axis == x_axis], layout, letters)

        height = size[1] + _measure_extra_texts([axes for axes, _ in drawn], layout) / figure.dpi
        if len(styles) > 1 or not design.options:
            height += _legend(figure, layout, styles)
        figure.set_figheight(height)
    return figure


def _measure_extra_texts(all_axes: Sequence[Any], layout: Layout) -> float:
    """The pixels that titles and the names of categories would take from the height of the plots."""
    heights: dict[tuple[int, str], float] = {}
    for axes in all_axes:
        row = axes.get_subplotspec().rowspan.start
        texts = [("above", axes.title)] if axes.get_title() else []
        if layout.categories:
            texts += [("below", label) for label in axes.get_xticklabels()]
        for side, text in texts:
            heights[row, side] = max(heights.get((row, side), 0), text.get_window_extent().height)
    return sum(heights.values())


def _add_axes(
    figure: Figure, layout: Layout, *, x_letters: int, y_letters: int
) -> list[tuple[Any, Plot]]:
    """Adds axes for each plot. Labels are left out where the neighbor to the left or below has the same."""
    grid = figure.add_gridspec(len(layout.rows), len(layout.rows[0]))
    first_of_metric: dict[str, Any] = {}
    first_of_x_axis: dict[XAxis, Any] = {}
    drawn = []
    for row, plots in enumerate(layout.rows):
        below = layout.rows[row + 1] if row + 1 < len(layout.rows) else []
        for column, plot in enumerate(plots):
            axes = figure.add_subplot(
                grid[row, column],
                sharex=first_of_x_axis.get(plot.x_axis),
                sharey=first_of_metric.get(plot.metric),
            )
            first_of_x_axis.setdefault(plot.x_axis, axes)
            first_of_metric.setdefault(plot.metric, axes)
            drawn.append((axes, plot))

            if plot.title:
                title = "\n".join(_wrapped(line, x_letters, layout) for line in plot.title)
                axes.set_title(title, fontsize=STYLE["font.size"])
            if column == 0:
                axes.set_ylabel(_wrapped(layout.design.spell_out(plot.metric), y_letters, layout))
            else:
                axes.tick_params(which="both", labelleft=False)
            if column < len(below) and below[column].x_axis == plot.x_axis:
                axes.tick_params(which="both", labelbottom=False)
            else:
                axes.set_xlabel(_wrapped(plot.x_axis.label, min(x_letters, 40), layout))
    return drawn


def _styles(names: Names, *, has_lines: bool) -> dict[int, dict[str, Any]]:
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
    is_grid = len({*rows}) == len(rows) and len(rests) <= len(DASHES) and has_lines
    styles = {}
    for place, (i, row) in enumerate(zip(order, rows, strict=True)):
        color, dash = (firsts.index(row[:1]), rests.index(row[1:])) if is_grid else (place, 0)
        styles[i] = {
            "color": COLORS[color % len(COLORS)],
            "marker": MARKERS[color % len(MARKERS)],
            "linestyle": DASHES[(dash + color // len(COLORS)) % len(DASHES)],
        }
    return styles


def _draw_lines(
    axes: Any, plot: Plot, styles: Mapping[int, Mapping[str, Any]], *, is_categorical: bool
) -> None:
    order = list(styles)
    lines = sorted(plot.lines, key=lambda line: order.index(line.entry))
    for place, line in enumerate(lines):
        style = styles[line.entry]
        if is_categorical:
            # Nothing lies between two categories, so their points are side by side and not connected.
            shift = 0.6 * ((order.index(line.entry) + 0.5) / len(order) - 0.5)
            _draw_points(axes, line._replace(x=line.x + shift), {**style, "linestyle": "none"})
        elif plot.x_axis.is_option:
            _draw_points(axes, line, style)
        else:
            _draw_curve(axes, line, style, place=place, count=len(lines))
    axes.grid(alpha=0.3, linewidth=0.5, axis="y" if is_categorical else "both")


def _draw_points(axes: Any, line: Line, style: Mapping[str, Any]) -> None:
    axes.plot(line.x, line.mean, **style)
    is_drawn = np.isfinite(line.mean)
    mean = line.mean[is_drawn]
    spread = line.deviation[is_drawn]
    if spread.any():
        axes.vlines(
            line.x[is_drawn], mean - spread, mean + spread, color=style["color"], linewidth=0.8
        )


def _draw_curve(axes: Any, line: Line, style: Mapping[str, Any], *, place: int, count: int) -> None:
    # The markers of overlapping lines alternate.
    every = math.ceil(len(line.x) / 4)
    first_marker = place * max(every // count, 1) % every
    axes.plot(line.x, line.mean, markevery=(first_marker, every), **style)

    low = line.mean - line.deviation
    high = line.mean + line.deviation
    if len(line.x) == 1:
        axes.vlines(line.x, low, high, color=style["color"])
    elif line.deviation.any():
        axes.fill_between(line.x, low, high, color=style["color"], alpha=0.15, linewidth=0)


def _scale_y(drawn: Sequence[tuple[Any, Plot]], layout: Layout) -> None:
    """Sets the scale and the limits of the vertical axis that the plots of a metric share."""
    axes, first = drawn[0]
    settings = layout.design.y_settings
    lines = [line for _, plot in drawn for line in plot.lines]
    x_settings = layout.design.x_settings
    visible_lines = [
        _crop_line(line, x_settings.get_limits(plot.x_axis.name))
        for _, plot in drawn
        for line in plot.lines
    ]
    is_cropped = 0 < len(_list_finite_values(visible_lines)) < len(_list_finite_values(lines))
    if is_cropped:
        lines = visible_lines

    values = _list_finite_values(lines)
    sound_values = _list_finite_values([line for line in lines if not line.has_diverged])
    # A curve that explodes would flatten the others, so it may leave the plot.
    is_exploding = len(sound_values) > 0 and values.max() > LOG_RATIO * abs(sound_values).max()
    if is_exploding:
        values = sound_values
    scale = settings.get_scale(first.metric)
    is_loss = first.metric in ("loss", DISTANCE) and len(values) > 0
    if not scale and is_loss and 0 < LOG_RATIO * values.min() < values.max():
        scale = "log"

    if scale == "log":
        # The limits follow the means, because a band may reach below zero.
        positive = values[values > 0]
        if len(positive):
            ratio = positive.max() / positive.min()
            margin = max(np.clip(ratio**0.2, 1.02, 1.5), ratio**0.05)
            axes.set_ylim(positive.min() / margin, positive.max() * margin)
        else:
            axes.set_ylim(0.1, 1)
    elif is_exploding:
        margin = 0.1 * (np.ptp(values) or 1)
        axes.set_ylim(values.min() - margin, values.max() + margin)
    elif is_cropped:
        axes.set_ylim(_enclose_bands(lines))
    if scale:
        axes.set_yscale(scale)
    _set_limits(axes.set_ylim, axes.get_ylim(), settings.get_limits(first.metric))
    if scale == "log":
        _mark_few_decades(axes.yaxis, axes.get_ylim())


def _crop_line(line: Line, limits: Limits) -> Line:
    """The points between two limits of x, and the ends of the segments that cross a limit."""
    low = -math.inf if limits[0] is None else limits[0]
    high = math.inf if limits[1] is None else limits[1]
    is_kept = (low <= line.x) & (line.x <= high)
    is_segment_visible = (low < line.x[1:]) & (line.x[:-1] < high)
    is_kept[1:] |= is_segment_visible
    is_kept[:-1] |= is_segment_visible
    return line._replace(
        x=line.x[is_kept], mean=line.mean[is_kept], deviation=line.deviation[is_kept]
    )


def _enclose_bands(lines: Sequence[Line]) -> tuple[float, float]:
    """Limits of y that show some lines with their standard deviations."""
    edges = np.concatenate(
        [line.mean + sign * line.deviation for line in lines for sign in (-1, 1)]
    )
    heights = np.append(_list_finite_values(lines), edges[np.isfinite(edges)])
    margin = 0.05 * (np.ptp(heights) or 1)
    return heights.min() - margin, heights.max() + margin


def _list_finite_values(lines: Sequence[Line]) -> np.ndarray:
    values = np.concatenate([[], *(line.mean for line in lines)])
    return values[np.isfinite(values)]


def _scale_x(drawn: Sequence[tuple[Any, Plot]], layout: Layout, letters: int) -> None:
    """Sets the scale, the ticks and the limits of the horizontal axis that some plots share."""
    axes, first = drawn[0]
    settings = layout.design.x_settings
    lines = [line for _, plot in drawn for line in plot.lines]
    scale = settings.get_scale(first.x_axis.name)
    limits = settings.get_limits(first.x_axis.name)
    if layout.categories:
        _mark_categories([axes for axes, _ in drawn], layout, letters)
    elif first.x_axis.is_option:
        _mark_values(axes, sorted({float(x) for line in lines for x in line.x}), scale, limits)
    else:
        _mark_costs(axes, first.x_axis.key, [line.x[-1] for line in lines], scale, limits)


def _mark_few_decades(axis: Any, limits: tuple[float, float]) -> None:
    """Gives a short logarithmic axis a few plain numbers, where matplotlib writes overlapping powers."""
    axis.set_minor_formatter(NullFormatter())
    decades = math.log10(limits[1] / limits[0])
    if decades >= 2.5:
        return
    if decades < 0.7:
        axis.set_major_locator(MaxNLocator(4, steps=[1, 2, 5, 10]))
    else:
        axis.set_major_locator(LogLocator(subs=(1, 2, 5) if decades < 1.3 else (1, 3)))
    axis.set_major_formatter(StrMethodFormatter("{x:g}"))


def _set_limits(set_limits: Any, automatic: tuple[float, float], limits: Limits) -> None:
    if limits == NO_LIMITS:
        return
    low, high = limits
    # One limit beyond all data would otherwise reverse the axis.
    if low is not None and high is None and low >= automatic[1]:
        high = low + (abs(low) or 1)
    if high is not None and low is None and high <= automatic[0]:
        low = high - (abs(high) / 2 or 1)
    set_limits(low, high)


def _mark_categories(all_axes: Sequence[Any], layout: Layout, letters: int) -> None:
    categories = layout.categories
    labels = [_wrapped(category, 24, layout) for category in categories]
    neighbors = [len(a) + len(b) for a, b in itertools.pairwise(["", *categories, ""])]
    is_crowded = max(neighbors) / 2 + 1 > letters / len(categories)
    slant = {"rotation": 35, "ha": "right", "rotation_mode": "anchor"} if is_crowded else {}
    for axes in all_axes:
        axes.set_xticks(range(len(categories)), labels, **slant)
        axes.set_xlim(-0.5, len(categories) - 0.5)


def _mark_values(axes: Any, values: Sequence[float], scale: str, limits: Limits) -> None:
    """Puts a tick at each value of an option, if they are few and far enough apart."""
    scale = scale or _choose_scale(values)
    if scale == "symlog":
        # Zero lies about one decade before the smallest other value.
        smallest = min((abs(value) for value in values if value), default=1.0)
        axes.set_xscale(scale, linthresh=smallest)
    else:
        axes.set_xscale(scale)
    transform = axes.xaxis.get_transform()
    first, last = transform.transform(np.array([values[0], values[-1]]))
    if last > first:  # The axis also covers values whose runs have all diverged.
        margin = 0.05 * (last - first)
        axes.set_xlim(*transform.inverted().transform(np.array([first - margin, last + margin])))
    _set_limits(axes.set_xlim, axes.get_xlim(), limits)

    low, high = axes.get_xlim()
    visible = [value for value in values if low <= value <= high]
    span = np.ptp(transform.transform(np.array([low, high])))
    gaps = np.diff(transform.transform(np.array(visible)))
    if 0 < len(visible) <= MOST_TICKS and gaps.min(initial=span) >= span / (MOST_TICKS + 2):
        axes.set_xticks(visible, [f"{value:g}" for value in visible])
        axes.set_xticks([], minor=True)
    elif scale == "log":
        _mark_few_decades(axes.xaxis, (low, high))
    elif scale == "linear":
        is_integer = all(value.is_integer() for value in values)
        axes.xaxis.set_major_locator(MaxNLocator(5, steps=[1, 2, 5, 10], integer=is_integer))


def _choose_scale(values: Sequence[float]) -> str:
    """The scale on which some ascending values are far enough apart.

    >>> _choose_scale([0.01, 0.1, 1]), _choose_scale([0, 1e-4, 0.1]), _choose_scale([0, 0.5, 0.9])
    ('log', 'symlog', 'linear')
    """
    if _is_geometric(values):
        return "log"
    crowds_zero = len(values) > 2 and values[0] == 0 and LOG_RATIO * values[1] <= values[-1]
    is_even = len(values) > 2 and np.allclose(np.diff(values), values[1])
    return "symlog" if crowds_zero and not is_even else "linear"


def _is_geometric(values: Sequence[float]) -> bool:
    """Whether a logarithmic axis spaces some ascending values more evenly than a linear one.

    >>> _is_geometric([0.01, 0.03, 0.1]), _is_geometric([1, 2, 3, 4]), _is_geometric([0, 1, 10, 100])
    (True, False, False)
    """
    if len(values) < 3 or values[0] <= 0:
        return False
    gaps = np.diff(values)
    log_gaps = np.diff(np.log(values))
    return bool(log_gaps.min() / log_gaps.max() > gaps.min() / gaps.max())


def _mark_costs(axes: Any, cost: str, ends: Sequence[float], scale: str, limits: Limits) -> None:
    largest = max(ends, default=0)
    if (
        scale == "log" and largest <= 0
    ):  # Matplotlib would warn of what the comparison notes itself.
        axes.set_xlim(1, 10)
    if not scale and cost != "step" and 0 < LOG_RATIO * min(ends, default=0) < largest:
        scale = "log"
    if scale in ("", "linear"):
        axes.xaxis.set_major_locator(MaxNLocator(5, steps=[1, 2, 5, 10], integer=cost == "step"))
    else:
        axes.set_xscale(scale)
    _set_limits(axes.set_xlim, axes.get_xlim(), limits)

    if scale == "log":
        _mark_few_decades(axes.xaxis, axes.get_xlim())
    if cost == SENT:
        axes.xaxis.set_major_formatter(EngFormatter("B"))
    elif cost == "step" and largest >= 10_000:
        axes.xaxis.set_major_formatter(EngFormatter(sep=""))


def _legend(figure: Figure, layout: Layout, styles: Mapping[int, Mapping[str, Any]]) -> float:
    """Puts the legend below the axes, in as many columns as fit; returns its height in inches."""
    names = layout.legend
    texts = names.texts
    letters = int(LETTERS_PER_INCH * figure.get_figwidth()) - 8
    no_line = {"linestyle": "none"} if layout.categories else {}
    handles = [Line2D([], [], **{**style, **no_line}) for style in styles.values()]
    labels = [_wrapped(texts[i], letters, layout) for i in styles]
    columns = min(len(labels), 6)
    while True:
        legend = figure.legend(
            handles,
            labels,
            title=_wrapped(names.title, letters, layout),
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


def _wrapped(text: str, letters: int, layout: Layout) -> str:
    if layout.design.has_math and FORMULA.search(text):
        return printable(text)  # A line break would cut the formula.
    lines = textwrap.wrap(printable(text), letters)
    return "\n".join(map(literal, lines))
