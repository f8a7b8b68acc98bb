"""Plain-text tables: text is aligned left, numbers right."""

import io
import math
from collections.abc import Sequence

from rich.console import Console
from rich.table import Table

from jaxdist.utils.notebooks import Preformatted


def aligned(rows: Sequence[Sequence[str]], *, numbers: Sequence[int] = ()) -> str:
    """Formats rows as a table; the first row is the header.

    Args:
      rows: the cells, the same number in each row.
      numbers: the columns to align right.

    Example:
      >>> print(aligned([("run", "step"), ("a", "9"), ("longer", "1,200")], numbers=[1]))
      run      step
      a           9
      longer  1,200
    """
    table = Table.grid(padding=(0, 2, 0, 0))
    for column in range(len(rows[0])):
        table.add_column(justify="right" if column in numbers else "left", no_wrap=True)
    for row in rows:
        table.add_row(*row)
    file = io.StringIO()
    # rich would cut lines at the width of the terminal.
    width = 4 + sum(2 + max(len(row[i]) for row in rows) for i in range(len(rows[0])))
    # In a notebook, rich would display the table and write nothing to the file.
    console = Console(
        file=file, width=width, markup=False, highlight=False, emoji=False, force_jupyter=False
    )
    console.print(table)
    return Preformatted("\n".join(line.rstrip() for line in file.getvalue().splitlines()))


def format_bytes(count: float) -> str:
    """A number of bytes with three digits.

    >>> format_bytes(19240), format_bytes(1.5e13), format_bytes(7)
    ('19.2 kB', '15.0 TB', '7 B')
    """
    for unit, name in ((1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB")):
        if count >= unit:
            digits = 2 - min(2, int(math.log10(count / unit)))
            return f"{count / unit:.{digits}f} {name}"
    return f"{count:.0f} B"
