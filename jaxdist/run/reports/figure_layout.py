"""Decides which plots a figure has, and which lines each of them shows. `figures.py` draws them."""

import math
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jaxdist.run.reports.axis_settings import AxisSettings
from jaxdist.run.reports.comparison import chosen_values, deviation
from jaxdist.run.reports.run_options import (
    SEED,
    Options,
    find_varying,
    parse_folder_name,
    split_option,
)
from jaxdist.run.reports.seeds import Group, curve, list_shared_options
from jaxdist.run.reports.short_names import Names, short_names, split_name
from jaxdist.storage.run_files import DIVERGED

MOST_COLUMNS = 4  # Further panels continue in the next row.


class XAxis(NamedTuple):
    """A horizontal axis.

    Attributes:
      name: the word by which the user has chosen it.
      key: the field of a cost in the metrics records, or the name of an option.
      label: the text below it.
      is_option: whether it shows the last value of a metric for each value of an option.
    """

    name: str
    key: str
    label: str
    is_option: bool = False


class Design(NamedTuple):
    """What a figure shows.

    Attributes:
      metrics: the fields of the metrics records on the vertical axes.
      x_axes: some costs, or one option.
      panels: the options whose values get a plot each.
      renames: the text to show for a value, an option, a folder or a metric.
      x_settings: limits and scales, by `XAxis.name`.
      y_settings: limits and scales, by metric.
      width_inches: None means a column's width for one plot in a row, and otherwise the page's width.
      has_math: whether `$...$` in a label is a formula.
    """

    metrics: Sequence[str]
    x_axes: Sequence[XAxis]
    panels: Sequence[str] = ()
    renames: Mapping[str, str] = {}
    x_settings: AxisSettings = AxisSettings("x")
    y_settings: AxisSettings = AxisSettings("y")
    width_inches: float | None = None
    has_math: bool = False

    @property
    def options(self) -> list[str]:
        """The options that the panels and the axes show, and the legend therefore does not."""
        return [*self.panels, *(axis.key for axis in self.x_axes if axis.is_option)]

    @property
    def has_axis_settings(self) -> bool:
        """Whether the user has chosen any limits or scales."""
        return any(x.limits or x.scales for x in (self.x_settings, self.y_settings))

    def spell_out(self, name: str) -> str:
        """The label of a metric or an option."""
        return self.renames.get(name, re.sub(r"[/_]|\.(?!\d)", " ", name))

    def format_value(self, value: Any) -> str:
        """The label of an option's value."""
        return self.renames.get(str(value), str(value))


class Line(NamedTuple):
    """The mean and the standard deviation of a metric, for the legend's entry with this number."""

    entry: int
    x: np.ndarray
    mean: np.ndarray
    deviation: np.ndarray
    has_diverged: bool = False


class Plot(NamedTuple):
    """A metric against an axis. Only a panel has a title, with a line for each option."""

    metric: str
    x_axis: XAxis
    title: Sequence[str]
    lines: list[Line]


class Layout(NamedTuple):
    """The contents of a figure.

    Attributes:
      design: what was asked for.
      rows: the plots. The last row of some panels may be shorter than the others.
      legend: the name of each entry.
      categories: the labels at x = 0, 1, ... of an option whose values are not all numbers.
    """

    design: Design
    rows: list[list[Plot]]
    legend: Names
    categories: list[str]

    @property
    def plots(self) -> list[Plot]:
        """All plots, row by row."""
        return [plot for row in self.rows for plot in row]


class _Setting(NamedTuple):
    group: Group
    options: Options
    entry: int


def arrange(groups: Sequence[Group], design: Design) -> Layout:
    """Lays out a row of plots for each metric, with a column for each cost or for each panel.

    Groups that lack one of `design.options` are left out.
    """
    settings, legend = _assign_entries(groups, design)
    positions: dict[Any, float] = {}
    categories = []
    for axis in design.x_axes:
        if axis.is_option:
            values = sorted({setting.options[axis.key] for setting in settings}, key=order_value)
            if all(map(is_number, values)):
                positions = {value: value for value in values}
            else:
                positions = {value: place for place, value in enumerate(values)}
                categories = [design.format_value(value) for value in values]

    def make_plot(
        metric: str, axis: XAxis, title: Sequence[str], shown: Sequence[_Setting]
    ) -> Plot:
        if axis.is_option:
            return Plot(
                metric, axis, title, _join_chosen_values(shown, metric, axis.key, positions)
            )
        return Plot(metric, axis, title, _list_curves(shown, metric, axis.key))

    rows = []
    panels = _split_into_panels(settings, design)
    columns = math.ceil(len(panels) / math.ceil(len(panels) / MOST_COLUMNS))
    for metric in design.metrics:
        if not design.panels:
            rows.append([make_plot(metric, axis, (), settings) for axis in design.x_axes])
            continue
        for axis in design.x_axes:
            plots = [make_plot(metric, axis, title, shown) for title, shown in panels]
            rows += [plots[start : start + columns] for start in range(0, len(plots), columns)]
    return Layout(design, rows, legend, categories)


def order_value(value: Any) -> tuple[Any, ...]:
    """A key that sorts numbers by their size, before texts.

    >>> sorted([10, "b", None, 2, "A"], key=order_value)
    [2, 10, 'A', 'b', None]
    """
    if isinstance(value, tuple):
        return (2, [order_value(item) for item in value])
    return (0, value) if is_number(value) else (1, str(value).casefold())


def is_number(value: Any) -> bool:
    """Whether the value of an option has a place on an axis of numbers."""
    return isinstance(value, int | float) and not isinstance(value, bool)


def _assign_entries(groups: Sequence[Group], design: Design) -> tuple[list[_Setting], Names]:
    """Gives groups the same entry of the legend if they differ only in `design.options`."""
    if not design.options:
        settings = [_Setting(group, {}, entry) for entry, group in enumerate(groups)]
        return settings, short_names(groups, design.renames)

    pairs = zip(groups, list_shared_options(groups), strict=True)
    complete = [(group, options) for group, options in pairs if options.keys() >= {*design.options}]
    names = _name_by_other_options(complete, design.options)
    places = [tuple(options[name] for name in design.options) for _, options in complete]
    counts = Counter(zip(names, places, strict=True))

    entries: dict[tuple[str, int], int] = {}
    settings = []
    for number, (group, options) in enumerate(complete):
        key = (names[number], -1)
        if counts[names[number], places[number]] > 1:  # They differ in something else than options.
            key = (group.name, number)
        settings.append(_Setting(group, options, entries.setdefault(key, len(entries))))
    legend = short_names([Group(name or "default", ()) for name, _ in entries], design.renames)
    return settings, legend


def _name_by_other_options(
    settings: Sequence[tuple[Group, Options]], shown: Sequence[str]
) -> list[str]:
    """The names of folders are preferred, because a record also has the values that follow from others."""
    hidden = {*shown, SEED}
    groups = [group for group, _ in settings]
    if all(parse_folder_name(group.folders[0]).keys() >= {*shown} for group in groups):
        return [
            "/".join(x for x in split_name(group.name) if split_option(x)[0] not in hidden)
            for group in groups
        ]

    described = [
        {"config": Path(group.runs[0].record["config"]).stem or "script", **options}
        for group, options in settings
    ]
    varying = [name for name in find_varying(described) if name not in hidden]
    return [
        ",".join(f"{name}={options[name]}".replace("/", "_") for name in varying if name in options)
        for options in described
    ]


def _split_into_panels(
    settings: Sequence[_Setting], design: Design
) -> list[tuple[list[str], list[_Setting]]]:
    by_values: dict[tuple[Any, ...], list[_Setting]] = {}
    for setting in settings:
        values = tuple(setting.options[name] for name in design.panels)
        by_values.setdefault(values, []).append(setting)

    panels = []
    for values in sorted(by_values, key=order_value):
        pairs = zip(design.panels, values, strict=True)
        title = [f"{design.spell_out(x)}: {design.format_value(y)}" for x, y in pairs]
        panels.append((title, by_values[values]))
    return panels


def _list_curves(settings: Sequence[_Setting], metric: str, cost: str) -> list[Line]:
    lines = []
    for setting in settings:
        averaged = curve(setting.group, metric)
        if averaged and cost in averaged.costs:
            has_diverged = any(DIVERGED in run.record for run in setting.group.runs)
            x = averaged.costs[cost]
            lines.append(Line(setting.entry, x, averaged.mean, averaged.deviation, has_diverged))
    return lines


def _join_chosen_values(
    settings: Sequence[_Setting], metric: str, option: str, positions: Mapping[Any, float]
) -> list[Line]:
    """A point is NaN unless all seeds have a value, since the mean of the others would be biased."""
    points: dict[int, list[tuple[float, float, float]]] = {}
    for setting in settings:
        values = list_chosen_values(setting.group, metric)
        x = positions[setting.options[option]]
        point = (x, math.nan, math.nan)
        if all(map(math.isfinite, values)):
            point = (x, float(np.mean(values)), deviation(values))
        points.setdefault(setting.entry, []).append(point)
    columns = {entry: np.array(sorted(line), float).T for entry, line in points.items()}
    return [Line(entry, x, mean, spread) for entry, (x, mean, spread) in columns.items()]


def list_chosen_values(group: Group, metric: str) -> list[float]:
    """The best or last value of a metric for each seed; NaN if a run lacks it or has diverged."""
    return [
        math.nan if DIVERGED in run.record else chosen_values(run).get(metric, math.nan)
        for run in group.runs
    ]
