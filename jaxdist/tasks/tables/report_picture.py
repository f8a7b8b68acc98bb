"""Plots the quality of a model: next to simpler ones, its mistakes, and the columns that matter."""

import warnings
from collections.abc import Mapping
from typing import Any

import numpy as np
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure

from jaxdist.tasks.tables.quality import MODEL, Quality

BLUE, GREY = "#1f6fb2", "#9aa4ae"


def picture(judged: Quality, importances: Mapping[str, float]) -> np.ndarray:
    """Three panels side by side, uint8 `[height, width, 4]`."""
    figure = Figure(figsize=(13, 3.6), dpi=100, layout="constrained")
    left, middle, right = figure.subplots(1, 3)
    scores = judged.scores()
    metric = next(iter(scores[MODEL]))
    _bars(left, {name: each[metric] for name, each in scores.items()}, [BLUE, GREY, GREY], "{:.3f}")
    left.set_title(f"test {metric}: higher is better")
    (_confusion if judged.label.classes else _errors)(middle, judged)
    _bars(right, {name: 100 * rise for name, rise in importances.items()}, BLUE, "{:.0f}")
    right.set_title("rise of the loss if shuffled, %")
    canvas = FigureCanvasAgg(figure)
    with warnings.catch_warnings():
        # the text report shows names that the font lacks
        warnings.filterwarnings("ignore", "Glyph")
        canvas.draw()
    return np.array(canvas.buffer_rgba())


def _short(name: str, width: int) -> str:
    return name if len(name) <= width else f"{name[: width - 1]}…"


def _bars(axes: Any, values: Mapping[str, float], color: Any, form: str) -> None:
    bars = axes.barh(range(len(values)), np.nan_to_num([*values.values()]), color=color)
    axes.bar_label(bars, [*map(form.format, values.values())], padding=2)
    axes.set_yticks(range(len(values)), [_short(x, 26) for x in values], parse_math=False)
    axes.invert_yaxis()
    axes.margins(x=0.2)
    axes.spines[["top", "right"]].set_visible(False)


def _confusion(axes: Any, judged: Quality) -> None:
    names, counts = judged.confusion()
    shares = counts / np.maximum(counts.sum(1, keepdims=True), 1)
    axes.imshow(shares, cmap="Blues", vmin=0, vmax=1, aspect="auto")
    for (i, j), count in np.ndenumerate(counts):
        color = "white" if shares[i, j] > 0.6 else "black"
        axes.text(
            j,
            i,
            f"{count:,}",
            ha="center",
            va="center",
            color=color,
            size=10 if len(names) < 7 else 7,
        )
    names = [_short(name, 12) for name in names]
    axes.set_xticks(range(len(names)), names, parse_math=False, rotation=90 * (len(names) > 4))
    axes.set_yticks(range(len(names)), names, parse_math=False)
    axes.set(title="confusion matrix", xlabel="predicted", ylabel="true")


def _errors(axes: Any, judged: Quality) -> None:
    axes.scatter(judged.truth[:2000], judged.predicted[MODEL][:2000], s=8, alpha=0.5, color=BLUE)
    axes.axline((judged.truth.mean(),) * 2, slope=1, color=GREY)
    axes.set_title(_short(judged.label.name, 40), parse_math=False)
    axes.set(xlabel="true", ylabel="predicted")
