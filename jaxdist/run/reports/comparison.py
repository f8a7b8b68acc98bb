"""Compares runs: a table of final metrics with the best marked, and plots of losses and metrics."""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import numpy as np
from matplotlib.figure import Figure

from jaxdist.run.record.run_folder import DIVERGED
from jaxdist.run.reports.plots import draw_losses, label_of, literal
from jaxdist.storage.metric_lines import as_text, better_of, metric_names, worst_of
from jaxdist.supervise.goodput import Goodput
from jaxdist.supervise.terminal import printable
from jaxdist.text_tables import aligned

MOST = 6  # metrics in a plot


class Run(NamedTuple):
    """The recorded data of a run.

    Attributes:
      lines: of its metrics, in order; all of them, or a `sample.Sample`.
      record: the result of `run_folder.read_record`, which has the direction of each metric.
      time: what the time of the run was good for; None: unknown.
    """

    lines: Sequence[Mapping[str, Any]]
    record: Mapping[str, Any]
    time: Goodput | None = None


def final_values(run: Run) -> dict[str, float]:
    """The newest value of each field; of a run that has diverged, the loss and all metrics are NaN."""
    last = {key: value for line in run.lines for key, value in line.items()}
    if DIVERGED not in run.record:
        return last
    return {key: math.nan if key == "loss" or "/" in key else x for key, x in last.items()}


def spread(values: Sequence[float], *, form: Callable[[float], str] = as_text) -> str:
    """The mean, written by `form`, and the standard deviation.

    >>> spread([0.5]), spread([0.5, 0.75]), spread([1000, 3000], form="{:,.0f}".format)
    ('0.5000', '0.6250 ± 0.18', '2,000 ± 1,414')
    """
    mean = form(float(np.mean(values)))
    if len(values) < 2:
        return mean
    # Of equal values NumPy's standard deviation may be 1e-16.
    deviation = float(np.std(values, ddof=1)) if min(values) != max(values) else 0.0
    return f"{mean} ± {format(deviation, ',.0f' if deviation >= 100 else '.2g')}"


def table(runs: Mapping[str, Run]) -> str:
    """A table of the runs' final loss and metrics, and of their steps, bytes and seconds.

    If all runs agree on the direction of a metric, the column header shows it and a star marks the best
    value. Simulated seconds have their own column, separate from wall time.

    Args:
      runs: by name.

    Example:
      >>> record = {"better": {"test": "lower"}}
      >>> lasts = {"a": {"loss": -1.5, "test/nll": 2.0}, "b": {"loss": -2.0, "test/nll": 1.0}}
      >>> print(table({name: Run([{"step": 9, **last}], record) for name, last in lasts.items()}))
      run  step     loss  test/nll (lower)
      a       9  -1.5000           2.0000
      b       9  -2.0000           1.0000*
    """
    lasts = {name: final_values(run) for name, run in runs.items()}
    metrics = metric_names(lasts.values())
    columns: dict[str, tuple[str, Callable[[float], str]]] = {
        "step": ("step", "{:,.0f}".format),
        "loss": ("loss", as_text),
    }
    for name in metrics:
        columns |= {name: (name, as_text), worst_of(name): (worst_of(name), as_text)}
    columns |= {
        "bytes_sent": ("bytes per worker", "{:,.0f}".format),
        "simulated_seconds": ("simulated s", "{:,.1f}".format),
        "seconds": ("wall s", "{:,.1f}".format),
    }
    shown = {key: c for key, c in columns.items() if any(key in last for last in lasts.values())}
    ends = {key: "" if key == "loss" else direction(key, runs.values()) for key in shown}
    best = {
        key: best_of({name: last.get(key, math.nan) for name, last in lasts.items()}, ends[key])
        for key in shown
    }
    heads = [f"{word} ({ends[key]})" if ends[key] else word for key, (word, _) in shown.items()]
    rows = [["run", *heads]]
    for name, last in lasts.items():
        cells = [form(last[key]) if key in last else "-" for key, (_, form) in shown.items()]
        # A blank instead of a star keeps the digits of a column aligned.
        stars = ["*" if name in best[key] else " " * bool(ends[key]) for key in shown]
        rows.append([name, *map(str.__add__, cells, stars)])
    rows = [[printable(cell) for cell in row] for row in rows]
    return aligned(rows, numbers=range(1, len(rows[0])))


def draw(runs: Mapping[str, Run], file: Path | BinaryIO) -> None:
    """Plots the loss and the metrics of several runs, one row each, against steps.

    They are also plotted against bytes sent and simulated seconds, if these are known of all runs.

    Args:
      runs: by name.
      file: the output, a .png or .svg, or an open file for a PNG.
    """
    lasts = [final_values(run) for run in runs.values()]
    words = {"bytes_sent": "bytes sent per worker", "simulated_seconds": "simulated seconds"}
    known = {cost: word for cost, word in words.items() if all(cost in last for last in lasts)}
    costs = {"step": "step", **known}
    metrics = metric_names(lasts)
    rows = 1 + min(len(metrics), MOST)
    figure = Figure(figsize=(4.2 * len(costs) + 1, 3.2 * rows), layout="constrained")
    grid = figure.subplots(rows, len(costs), squeeze=False)
    for axes, (cost, word) in zip(grid[0], costs.items(), strict=True):
        draw_losses(axes, {name: run.lines for name, run in runs.items()}, against=cost)
        axes.set(xlabel=word)
    for row, metric in zip(grid[1:], metrics, strict=False):
        for axes, (cost, word) in zip(row, costs.items(), strict=True):
            for name, run in runs.items():
                # A resumed run may have gained or lost its simulated clock.
                seen = [m for m in run.lines if cost in m and metric in m]
                xs, ys = [m[cost] for m in seen], [m[metric] for m in seen]
                axes.plot(xs, ys, marker=".", label=literal(name))
            axes.set(
                xlabel=word, ylabel=literal(label_of(metric, direction(metric, runs.values())))
            )
            axes.grid(alpha=0.3)
    handles, labels = grid[0][0].get_legend_handles_labels()
    figure.legend(handles, labels, loc="outside upper left", fontsize="small")
    if len(metrics) > MOST:
        hidden = literal(", ".join(metrics[MOST:]))
        figure.supxlabel(f"not drawn: {hidden}", fontsize="small")
    figure.savefig(file, dpi=120)


def direction(metric: str, runs: Iterable[Run]) -> str:
    """Whether higher or lower values of a metric are better; empty if unknown, or if the runs disagree."""
    if metric == "loss":
        return "lower"
    ends = {better_of(run.record, metric) for run in runs if metric in final_values(run)}
    return ends.pop() if len(ends) == 1 else ""


def best_of(values: Mapping[str, float], end: str) -> set[str]:
    """The names of the best values; empty if fewer than two can be compared.

    >>> best_of({"a": 1.0, "b": 2.0, "c": math.nan}, "lower"), best_of({"a": 1.0}, "lower")
    ({'a'}, set())
    """
    finite = {name: value for name, value in values.items() if math.isfinite(value)}
    if not end or len(finite) < 2:
        return set()
    most = max(finite.values()) if end == "higher" else min(finite.values())
    return {name for name, value in finite.items() if value == most}
