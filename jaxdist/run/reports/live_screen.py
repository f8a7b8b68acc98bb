"""Shows the progress of runs in a terminal, as a table, or as a paragraph per run if that is too wide."""

import itertools
import math
import textwrap
from collections.abc import Mapping, Sequence

from rich.console import Console, Group
from rich.filesize import decimal
from rich.measure import Measurement
from rich.table import Table
from rich.text import Text

from jaxdist.run.reports.progress import Progress
from jaxdist.storage.metric_records import format_metric, metric_names
from jaxdist.utils.terminal import printable
from jaxdist.utils.text_tables import aligned

BLOCKS = "▁▂▃▄▅▆▇█"
CURVE = 16  # The width of a sparkline, in characters.
PHASE, CURVE_HEAD = "phase", "loss curve"
METRICS = 4  # The metrics that are shown of each run.


def cells(run: Progress) -> dict[str, str]:
    """The cells of a run's row, by the header of their column.

    >>> run = Progress("a", "training", True, False, 50, 100, 10.0, "", {"loss": 0.5, "bytes_sent": 8e6}, [])
    >>> cells(run)
    {'step': '50/100', 'phase': 'training', 'left': '0:05', 'loss': '0.5000', 'sent': '8.0 MB', ...}
    """
    newest, left = run.newest, run.seconds_left
    names = ["loss", *metric_names([newest])[:METRICS]]
    known = {
        "step": f"{run.step:,}/{run.steps:,}" if run.steps else f"{run.step:,}",
        PHASE: run.phase,
        "left": "" if left is None else clock(left),
        **{name: format_metric(newest[name]) for name in names if name in newest},
        "distance": f"{newest['consensus_distance']:.1e}"
        if newest.get("consensus_distance")
        else "",
        "sent": decimal(int(newest["bytes_sent"])) if "bytes_sent" in newest else "",
        "steps/s": f"{run.rate:.3g}" if run.rate else "",
    }
    return {printable(name): printable(text) for name, text in known.items() if text}


def clock(seconds: float) -> str:
    """Formats a time.

    >>> clock(5.2), clock(754), clock(90_000)
    ('0:05', '12:34', '25:00:00')
    """
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"


def curve(values: Sequence[float], *, letters: int = CURVE) -> str:
    """A sparkline of block means, on a logarithmic scale if the values differ by a factor of two.

    >>> curve([8.0, 4.0, 2.0, 1.0]), curve([1.0, 1.0]), curve([math.nan])
    ('█▆▃▁', '▁▁', '')
    """
    finite = [value for value in values if math.isfinite(value)]
    count = min(letters, len(finite))
    ends = [len(finite) * i // count for i in range(count + 1)] if count else [0]
    means = [math.fsum(finite[a:b]) / (b - a) for a, b in itertools.pairwise(ends)]
    if means and 0 < 2 * min(means) < max(means):
        means = [math.log(value) for value in means]
    low, high = min(means, default=0.0), max(means, default=0.0)
    scale = (len(BLOCKS) - 1) / (high - low) if high > low else 0.0
    return "".join(BLOCKS[round((value - low) * scale)] for value in means)


def plain(runs: Sequence[Progress]) -> str:
    """The table as plain text, without curves."""
    rows = [cells(run) for run in runs]
    heads = _heads(rows)
    table = [["run", *heads]]
    for run, row in zip(runs, rows, strict=True):
        table.append([printable(run.name), *(row.get(head, "-") for head in heads)])
    numbers = [i for i, head in enumerate(heads, 1) if head != PHASE]
    return "\n".join([aligned(table, numbers=numbers), *_stragglers(runs)])


def drawn(runs: Sequence[Progress], console: Console) -> Group:
    """The table as a renderable of rich, for the width and height of a terminal.

    Active runs come first if there is no room for all.
    """
    if console.options.ascii_only:
        runs = [run._replace(losses=()) for run in runs]  # A sparkline needs Unicode.
    rows = {run.name: cells(run) for run in runs}
    table = _table(runs, rows)
    # The terminal prints ^C after the last line, and that must not wrap.
    width, boundless = console.width - 2, console.options.update(width=10_000)
    is_wide = Measurement.get(console, boundless, table).maximum > width
    room = max((console.height - 3) // (4 if is_wide else 1), 1)
    shown, rest = list(runs), []
    if len(runs) > room:
        shown = sorted(runs, key=lambda run: not run.goes_on)
        shown, rest = shown[:room], shown[room:]
        table = _table(shown, rows)
    parts = [_paragraph(run, rows[run.name], width) for run in shown] if is_wide else [table]
    notes = _stragglers(shown) if not is_wide else []
    if rest:
        phases = [run.phase for run in rest]
        counts = ", ".join(f"{phases.count(phase)} {phase}" for phase in dict.fromkeys(phases))
        notes.append(f"and {len(rest)} more: {counts}")
    return Group(*parts, *(Text(note, "yellow") for note in notes))


def _table(runs: Sequence[Progress], rows: Mapping[str, Mapping[str, str]]) -> Table:
    heads = _heads([rows[run.name] for run in runs])
    table = Table(box=None, pad_edge=False, header_style="dim")
    table.add_column("run", no_wrap=True)
    table.add_column(CURVE_HEAD, no_wrap=True)
    for head in heads:
        table.add_column(Text(head), justify="left" if head == PHASE else "right", no_wrap=True)
    for run in runs:
        row = rows[run.name]
        values = [Text(row.get(head, "")) for head in heads]
        style = "" if run.goes_on else "dim"
        table.add_row(
            Text(printable(run.name)), Text(curve(run.losses), "cyan"), *values, style=style
        )
    return table


def _paragraph(run: Progress, row: Mapping[str, str], width: int) -> Text:
    """A run in a few lines: its name and curve, what is known of it, and its stragglers."""
    text = Text(f"{printable(run.name)} ", "bold" if run.goes_on else "dim")
    text.append(curve(run.losses), "not bold cyan")
    words = [value if head == PHASE else f"{head} {value}" for head, value in row.items()]
    # textwrap breaks no line at a no-break space.
    whole = ", ".join(word.replace(" ", "\N{NO-BREAK SPACE}") for word in words)
    for line in textwrap.wrap(whole, width - 2):
        text.append(f"\n  {line}".replace("\N{NO-BREAK SPACE}", " "), "not bold")
    if run.stragglers:
        text.append(f"\n  {printable(run.stragglers)}", "not bold yellow")
    return text


def _heads(rows: Sequence[Mapping[str, str]]) -> list[str]:
    """The headers of all columns, in the order of the run that has the most."""
    longest = max(rows, key=len, default={})
    return list(dict.fromkeys([*longest, *(head for row in rows for head in row)]))


def _stragglers(runs: Sequence[Progress]) -> list[str]:
    return [printable(f"{run.name}: {run.stragglers}") for run in runs if run.stragglers]
