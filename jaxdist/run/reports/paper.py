"""Makes figures and tables for a paper, of chosen metrics against chosen costs or an option."""

import math
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from jaxdist.errors import Refused
from jaxdist.run.reports import figure_layout, latex_table, ranking
from jaxdist.run.reports.figure_layout import Design, Plot
from jaxdist.run.reports.seeds import Group, curve, list_shared_options
from jaxdist.run.reports.short_names import Names, short_names
from jaxdist.storage.metric_records import Target
from jaxdist.storage.run_files import DIVERGED

if TYPE_CHECKING:
    from matplotlib.figure import Figure

FIGURES = (".pdf", ".svg", ".png")
TABLES = (".tex", ".csv", ".md")


class Paper(NamedTuple):
    """The runs, metrics and costs that a figure or a table shows.

    Attributes:
      groups: the result of `seeds.grouped`.
      design: the metrics, the axes and the panels.
      goal: the result of `ranking.target`.
    """

    groups: Sequence[Group]
    design: Design
    goal: Target | None = None

    @property
    def names(self) -> Names:
        """A name for each group."""
        return short_names(self.groups, self.design.renames)

    @property
    def costs(self) -> list[str]:
        """The fields of the costs in the table."""
        return [axis.key for axis in self.design.x_axes if not axis.is_option] or ["step"]

    @property
    def table(self) -> ranking.Table:
        """The values of the metrics, and the costs, best setting first."""
        metrics = self.design.metrics
        table = ranking.ranked(self.groups, self.goal, metrics=metrics, costs=self.costs)
        renames = {}
        for metric in self.design.renames.keys() & {*metrics}:
            renames[metric] = self.design.renames[metric]
            renames[f"last {metric}"] = f"last {renames[metric]}"
        return table._replace(
            heads=[renames.get(head, head) for head in table.heads],
            ends={renames.get(head, head): end for head, end in table.ends.items()},
        )


def check_suffix(file: Path) -> None:
    """Rejects a file that is neither a figure nor a table."""
    if file.suffix.lower() not in (*FIGURES, *TABLES):
        raise Refused(
            f"--to {file}: expected a figure ({', '.join(FIGURES)}) or a table ({', '.join(TABLES)}); "
            "write --to figure.pdf"
        )


def draw(paper: Paper) -> "Figure":
    """The figure."""
    from jaxdist.run.reports import figures  # imports matplotlib

    return figures.draw(figure_layout.arrange(paper.groups, paper.design))


def content(paper: Paper, suffix: str) -> bytes:
    """The figure or the table for a file with this suffix."""
    suffix = suffix.lower()
    if suffix == ".tex":
        text = latex_table.as_latex(paper.table, paper.names, has_math=paper.design.has_math)
    elif suffix == ".csv":
        text = ranking.as_csv(paper.table, paper.names.texts)
    elif suffix == ".md":
        text = ranking.as_markdown(paper.table, paper.names.texts)
    else:
        from jaxdist.run.reports import figures

        return figures.encode(draw(paper), suffix[1:])
    return text.encode("utf-8", "replace")


def caveats(paper: Paper) -> Iterator[str]:
    """Notes on where a figure differs from what its reader would expect."""
    design = paper.design
    if "seconds" in paper.costs:
        yield "wall seconds include compiling, and a sweep's other runs unless it was trained --one-by-one"
    is_against_option = design.x_axes[0].is_option
    rows = zip(paper.groups, paper.names.texts, list_shared_options(paper.groups), strict=True)
    for group, name, options in rows:
        missing = [option for option in design.options if option not in options]
        if missing:
            yield f"{name} has no option {missing[0]}, and is left out of the figure"
        elif is_against_option:
            yield from _describe_missing_points(group, name, design)
        else:
            yield from _describe_short_curves(group, name, design)

    ends = {
        run.lines[-1]["step"] for run in ranking.runs_of(paper.groups) if DIVERGED not in run.record
    }
    if is_against_option and any(run.best for run in ranking.runs_of(paper.groups)):
        yield "each point of an evaluation shows the best step of its runs"
    elif is_against_option and len(ends) > 1:
        yield f"the runs end at steps {min(ends)} to {max(ends)}, and each point shows the last values"


def _describe_missing_points(group: Group, name: str, design: Design) -> Iterator[str]:
    diverged = sum(DIVERGED in run.record for run in group.runs)
    if diverged:
        yield f"{name}: {diverged} of {len(group.runs)} runs have diverged, and its point is left out"
        return
    for metric in design.metrics:
        if not all(map(math.isfinite, figure_layout.list_chosen_values(group, metric))):
            yield f"{name} has no point of {metric}"


def _describe_short_curves(group: Group, name: str, design: Design) -> Iterator[str]:
    ends = {run.lines[-1]["step"] for run in group.runs}
    diverged = sum(DIVERGED in run.record for run in group.runs)
    if diverged:
        yield f"{name}: {diverged} of {len(group.runs)} runs have diverged, and its curve ends before"
    elif len(ends) > 1:
        yield f"{name}: its runs end at steps {min(ends)} to {max(ends)}, and its curve with the first"
    for metric in design.metrics:
        averaged = curve(group, metric)
        missing = [x.label for x in design.x_axes if not averaged or x.key not in averaged.costs]
        if missing:
            yield f"{name} has no curve of {metric} against {', '.join(missing)}"


def describe_hidden_points(paper: Paper) -> list[str]:
    """Notes on the points that the chosen scales cannot show, and on plots that the limits leave empty."""
    if not paper.design.has_axis_settings:
        return []
    layout = figure_layout.arrange(paper.groups, paper.design)
    notes = [note for plot in layout.plots for note in _describe_hidden_points(plot, layout.design)]
    return [*dict.fromkeys(notes)]


def _describe_hidden_points(plot: Plot, design: Design) -> Iterator[str]:
    x = np.concatenate([[], *(line.x for line in plot.lines)])
    y = np.concatenate([[], *(line.mean for line in plot.lines)])
    is_drawn = np.isfinite(y)
    is_visible = is_drawn
    for name, values, settings in (
        (plot.x_axis.name, x, design.x_settings),
        (plot.metric, y, design.y_settings),
    ):
        if settings.get_scale(name) == "log" and (values[is_drawn] <= 0).any():
            yield f"a logarithmic axis cannot show the points at which {name} is 0 or less"
        low, high = settings.get_limits(name)
        if low is not None:
            is_visible = is_visible & (values >= low)
        if high is not None:
            is_visible = is_visible & (values <= high)
    if is_drawn.any() and not is_visible.any():
        panel = f" ({', '.join(plot.title)})" if plot.title else ""
        yield f"no point of {plot.metric} against {plot.x_axis.name}{panel} is within the limits"
