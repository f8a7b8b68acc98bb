"""Plots predicted efficiency against the number of workers."""

from collections.abc import Sequence
from pathlib import Path
from typing import BinaryIO

from matplotlib.figure import Figure

from jaxdist.plan.predict import Row


def draw_plan(rows: Sequence[Row], file: Path | BinaryIO, *, title: str) -> None:
    """Plots predicted scaling efficiency against the number of workers, with one line per algorithm.

    Args:
      rows: predictions from `jaxdist.plan.predict`.
      file: the output, a .png or .svg, or an open file for a PNG.
      title: title of the plot.
    """
    figure = Figure(figsize=(8.5, 4.2), layout="constrained")
    axes = figure.subplots()
    for mark, name in zip("osv^DPX*<>", dict.fromkeys(row.method for row in rows), strict=False):
        points = sorted(
            (row.workers, row.prediction.efficiency) for row in rows if row.method == name
        )
        axes.plot(*zip(*points, strict=True), marker=mark, alpha=0.8, label=name)
    counts = sorted({row.workers for row in rows})
    axes.set(xscale="log", xlabel="workers", ylabel="predicted efficiency", ylim=(0, 1.05))
    axes.set_xticks(counts, [str(n) for n in counts])
    axes.set_xticks([], minor=True)
    axes.grid(alpha=0.3)
    # The title may be a file name, so text between two dollar signs must not be parsed as a formula.
    axes.set_title(f"{title}: predicted, not measured", fontsize=9, parse_math=False)
    figure.legend(loc="outside right center", fontsize=8)
    figure.savefig(file, dpi=120)
