"""The section of the page that shows how runs spent their time, over all their restarts."""

import html
from collections import Counter
from collections.abc import Sequence

from jaxdist.lifecycle.goodput import TRAINING, duration, label
from jaxdist.run.reports.seeds import Group


def section(groups: Sequence[Group]) -> str:
    """A heading and a table with the share of each activity; empty if nothing is known of any run.

    The shares of a group are those of the time of all its seeds together.
    """
    seconds = {i: spent for i, group in enumerate(groups) if (spent := _seconds(group))}
    if not seconds:
        return ""
    total = sum(seconds.values(), Counter())
    names = sorted(total, key=lambda name: (name != TRAINING, -total[name]))
    heads = "".join(f"<th>{html.escape(label(name))}</th>" for name in ["run", "time", *names])
    rows = []
    for i, spent in seconds.items():
        whole = sum(spent.values())
        cells = [duration(whole), *(f"{100 * spent[name] / whole:.1f} %" for name in names)]
        texts = "".join(f"<td>{text}</td>" for text in cells)
        rows.append(f'<tr data-run="{i}"><th>{html.escape(groups[i].name)}</th>{texts}</tr>')
    table = f"<thead><tr>{heads}</tr></thead><tbody>{''.join(rows)}</tbody>"
    return f'<h2>Where the time went</h2>\n<div class="table"><table>{table}</table></div>'


def _seconds(group: Group) -> Counter[str]:
    """The seconds that the runs of a group spent on each activity."""
    spent: Counter[str] = Counter()
    for run in group.runs:
        if run.time:
            spent.update(
                {name: share * run.time.seconds for name, share in run.time.shares.items()}
            )
    return spent
