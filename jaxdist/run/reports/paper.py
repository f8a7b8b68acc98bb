"""Makes figures and tables for a paper, of chosen metrics against chosen costs."""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from jaxdist.errors import Refused
from jaxdist.run.record.run_folder import DIVERGED
from jaxdist.run.reports import figures, latex_table, ranking
from jaxdist.run.reports.comparison import final_values
from jaxdist.run.reports.network_time import Link
from jaxdist.run.reports.seeds import Group, curve
from jaxdist.run.reports.short_names import Names
from jaxdist.storage.metric_records import ALWAYS, SENT, Target, metric_names

FIGURES, TABLES = (".pdf", ".svg", ".png"), (".tex", ".csv", ".md")
# The values of --against, and their fields.
COSTS = {
    "steps": "step",
    "bytes": SENT,
    "seconds": "seconds",
    "simulated": "simulated_seconds",
    "network": "network_seconds",
}


class Paper(NamedTuple):
    """The runs, metrics and costs that a figure or a table shows.

    Attributes:
      groups: the result of `seeds.grouped`.
      names: a name for each group.
      metrics: the fields of the metrics records to show.
      costs: the label of each cost, by its field.
      goal: the result of `ranking.target`.
      width_inches: the width of a figure; see `figures.draw` for None.
    """

    groups: Sequence[Group]
    names: Names
    metrics: Sequence[str]
    costs: Mapping[str, str]
    goal: Target | None = None
    width_inches: float | None = None

    @property
    def table(self) -> ranking.Table:
        """The last values of the metrics, and the costs, best setting first."""
        return ranking.ranked(self.groups, self.goal, metrics=self.metrics, costs=self.costs)


def check_request(files: Sequence[Path], width_inches: float | None) -> None:
    """Rejects unknown file suffixes and implausible figure widths."""
    for file in files:
        if file.suffix.lower() not in (*FIGURES, *TABLES):
            raise Refused(
                f"--to {file}: expected a figure ({', '.join(FIGURES)}) or a table ({', '.join(TABLES)}); "
                "write --to figure.pdf"
            )
    if width_inches is not None and not 1.5 <= width_inches <= 20:
        raise Refused(f"--width {width_inches:g}: expected 1.5 to 20 inches; write --width 5.5")


def read_costs(against: Sequence[str], link: Link | None) -> dict[str, str]:
    """Reads `--against`: the label of each cost, by its field.

    >>> read_costs(["steps,bytes"], None)
    {'step': 'steps', 'bytes_sent': 'bytes sent per worker'}
    """
    labels, costs = {**figures.AXES, "network_seconds": str(link)}, {}
    for word in (word.strip() for text in against for word in text.split(",")):
        if word not in COSTS:
            raise Refused(
                f"--against {word}: expected some of {', '.join(COSTS)}; write --against steps,bytes"
            )
        if word == "network" and not link:
            raise Refused("--against network needs a network: write --network ethernet_1g")
        costs[COSTS[word]] = labels[COSTS[word]]
    return costs


def read_metrics(given: Sequence[str], groups: Sequence[Group], goal: Target | None) -> list[str]:
    """Parses `--metric`, which defaults to the target's metric, or else to the first metric.

    Raises:
      Refused: a given metric is in none of the runs.
    """
    lasts = [final_values(run) for run in ranking.runs_of(groups)]
    usual = [*metric_names(lasts), "loss"]
    fields = (name for last in lasts for name in last if name not in (*ALWAYS, *COSTS.values()))
    known = dict.fromkeys([*usual, *fields])
    names = [name for text in given for name in ([text] if text in known else text.split(","))]
    for name in names:
        if name not in known:
            raise Refused(f"--metric {name}: no run has it; write one of {', '.join(known)}")
    return [*dict.fromkeys(names)] or [goal.metric if goal else usual[0]]


def check_costs(costs: Mapping[str, str], groups: Sequence[Group]) -> None:
    """Rejects a cost that no run has recorded."""
    fields = {name for run in ranking.runs_of(groups) for name in final_values(run)}
    for word, cost in COSTS.items():
        if cost in costs and cost not in fields:
            known = ", ".join(word for word, cost in COSTS.items() if cost in fields)
            raise Refused(f"--against {word}: no run has {costs[cost]}; write one of {known}")


def content(paper: Paper, suffix: str) -> bytes:
    """The figure or the table for a file with this suffix."""
    suffix, texts = suffix.lower(), paper.names.texts
    if suffix == ".tex":
        text = latex_table.as_latex(paper.table, paper.names)
    elif suffix in TABLES:
        text = (ranking.as_csv if suffix == ".csv" else ranking.as_markdown)(paper.table, texts)
    else:
        shown = paper.groups, paper.metrics, paper.costs
        return figures.draw(
            *shown, kind=suffix[1:], names=paper.names, width_inches=paper.width_inches
        )
    return text.encode("utf-8", "replace")


def caveats(paper: Paper) -> Iterator[str]:
    """Notes on where a figure differs from what its reader would expect."""
    if "seconds" in paper.costs:
        yield "wall seconds include compiling, and a sweep's other runs unless it was trained --one-by-one"
    for group, name in zip(paper.groups, paper.names.texts, strict=True):
        ends = {run.lines[-1]["step"] for run in group.runs}
        if diverged := sum(DIVERGED in run.record for run in group.runs):
            yield f"{name}: {diverged} of {len(group.runs)} runs have diverged, and its curve ends before"
        elif len(ends) > 1:
            yield f"{name}: its runs end at steps {min(ends)} to {max(ends)}, and its curve with the first"
        for metric in paper.metrics:
            made = curve(group, metric)
            missing = [x for cost, x in paper.costs.items() if not made or cost not in made.costs]
            if missing:
                yield f"{name} has no curve of {metric} against {', '.join(missing)}"
