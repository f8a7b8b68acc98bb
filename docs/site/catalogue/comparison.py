"""The results of configs/studies/all_methods.py as a table, and the methods that are never best in it."""

import json
import math
from pathlib import Path
from typing import Any

RESULTS = Path(__file__).parents[3] / "configs" / "studies" / "all_methods.json"
SPLITS = ("iid", "by_label")
COSTS = ("median", "bytes", "fast", "slow", "straggler")
# Seeds of one method often differ by as much.
NEAR = 1.25


def results() -> dict[str, Any]:
    """What the study has written."""
    return json.loads(RESULTS.read_text("utf-8"))


def costs(rows: list[dict[str, Any]], names: list[str]) -> dict[str, list[float]]:
    """For each method its costs on both splits; infinite: the accuracy was not reached."""
    by_key = {(row["method"], row["split"]): row for row in rows}
    if missing := [name for name in names if any((name, x) not in by_key for x in SPLITS)]:
        raise LookupError(
            f"{RESULTS.name} lacks {missing[0]}: add it to METHODS of the study, and run "
            f"python configs/studies/all_methods.py --methods {' '.join(missing)}"
        )
    return {
        name: [by_key[name, split].get(cost, math.inf) for split in SPLITS for cost in COSTS]
        for name in names
    }


def among_the_best(by_method: dict[str, list[float]]) -> dict[str, list[bool]]:
    """For each cost, whether it is near the least of its column."""
    least = [min(column) for column in zip(*by_method.values(), strict=True)]
    return {
        name: [round(x / best, 2) <= NEAR for x, best in zip(row, least, strict=True)]
        for name, row in by_method.items()
    }


def never_best(by_method: dict[str, list[float]]) -> list[str]:
    """The methods that are near the least of no column."""
    return [name for name, marks in among_the_best(by_method).items() if not any(marks)]


def table(by_method: dict[str, list[float]]) -> str:
    """The costs in Markdown, the best in bold."""
    lines = [
        "| algorithm |"
        + "".join(
            f" {data}: steps | MB | fast (s) | slow (s) | straggler (s) |"
            for data in ("IID", "non-IID")
        ),
        "|---" + "|--:" * len(SPLITS) * len(COSTS) + "|",
    ]
    for name, marks in among_the_best(by_method).items():
        cells = map(_cell, COSTS * len(SPLITS), by_method[name], marks, strict=True)
        lines.append(f"| `{name}` | {' | '.join(cells)} |")
    return "\n".join(lines)


def _cell(cost: str, value: float, bold: bool) -> str:
    if math.isinf(value):
        return "-"
    value = value / 1e6 if cost == "bytes" else value
    text = f"{value:.0f}" if value >= 10 or cost == "median" else f"{value:#.2g}"
    return f"**{text}**" if bold else text
