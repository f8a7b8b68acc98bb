"""Writes the table of a comparison as LaTeX, with the best value of each metric in bold."""

import math
import re
from collections.abc import Sequence

from jaxdist.run.reports.comparison import best_of, deviation
from jaxdist.run.reports.ranking import Form, Table, mean
from jaxdist.run.reports.short_names import FORMULA, Names
from jaxdist.utils.terminal import printable

ARROWS = {"higher": r" $\uparrow$", "lower": r" $\downarrow$", "": ""}
SIGNS = {sign: f"\\{sign}" for sign in "&%$#_{}"} | {
    "\\": r"\textbackslash{}",
    "~": r"\textasciitilde{}",
    "^": r"\textasciicircum{}",
    "<": r"\textless{}",
    ">": r"\textgreater{}",
    "|": r"\textbar{}",
    # At the start of a row these would belong to the \\ before them.
    "[": "{[}",
    "*": "{*}",
}


def as_latex(table: Table, names: Names, *, has_math: bool = False) -> str:
    """A `tabular` for `\\input`.

    Args:
      table: the result of `ranking.ranked`.
      names: a name for each group.
      has_math: whether `$...$` in a name or a header is a formula.
    """

    def format_label(text: str, *, is_head: bool = False) -> str:
        parts = FORMULA.split(text) if has_math else [text]
        for place in range(0, len(parts), 2):  # The formulas are between these.
            parts[place] = escaped(re.sub("[/_]", " ", parts[place]) if is_head else parts[place])
        return "".join(parts)

    texts, ends = names.texts, [table.ends.get(head, "") for head in table.heads]
    best = [
        best_of({texts[i]: mean(cells[column]) for i, cells in table.rows}, end)
        for column, end in enumerate(ends)
    ]
    heads = [
        format_label(head, is_head=True) + ARROWS[end]
        for head, end in zip(table.heads, ends, strict=True)
    ]
    rows = [[format_label(names.title or "run"), *heads]]
    for i, cells in table.rows:
        bold = [texts[i] in winners for winners in best]
        rows.append([format_label(texts[i]), *map(_cell, cells, table.forms, bold, strict=True)])
    head, *body = [f"{' & '.join(row)} \\\\" for row in rows]
    lines = [
        r"% Mean and standard deviation over the seeds. Needs \usepackage{booktabs}.",
        f"\\begin{{tabular}}{{l{'r' * len(heads)}}}",
        *(r"\toprule", head, r"\midrule", *body, r"\bottomrule", r"\end{tabular}"),
    ]
    return "\n".join(lines) + "\n"


def escaped(text: str) -> str:
    r"""Escapes a text so that LaTeX shows it literally.

    >>> print(escaped("top_k 1% --fast"))
    top\_k 1\% -{}-fast
    """
    plain = "".join(SIGNS.get(sign, sign) for sign in printable(text))
    return re.sub(r"([-`'!?])(?=[-`'])", r"\1{}", plain)  # no ligatures


def _cell(values: Sequence[float], form: Form, bold: bool) -> str:
    r"""Formats the mean, and the standard deviation to as many decimals unless it rounds to zero.

    >>> print(_cell([1000, 1500], "{:,.0f}".format, True), _cell([1e-5, 3e-5], "{:.1e}".format, False))
    $\mathbf{1{,}250} \pm 354$ $(2.0 \pm 1.4) \cdot 10^{-5}$
    """
    if not math.isfinite(middle := mean(values)):
        return "diverged" if values else "--"
    digits, _, power = form(middle).partition("e")
    decimals = len(digits.partition(".")[2])
    spread = round(deviation(values) / 10.0 ** int(power or 0), decimals)
    text = rf"\mathbf{{{digits}}}" if bold else digits
    if spread:
        text = rf"{text} \pm {spread:,.{decimals}f}"
    if power:
        text = rf"{f'({text})' if spread else text} \cdot 10^{{{int(power)}}}"
    return f"${text.replace(',', '{,}')}$"
