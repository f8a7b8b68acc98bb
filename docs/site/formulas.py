"""Typesets the formulas of docstrings, which are plain text, as HTML that needs no script."""

import html
import re

SIGNS = {"<-": "←", "<=": "≤", ">=": "≥", " - ": " − ", "...": "…"}
WORDS = {
    "sum": "∑",
    "grad": "∇",
    "sqrt": "√",
    "mu": "μ",
    "tau": "τ",
    "phi": "φ",
    "psi": "ψ",
    "epsilon": "ε",
}
SCRIPT = r"(\{[^}]*\}|\([^)]*\)|-?[A-Za-z0-9]+)"


def is_formula(block: str) -> bool:
    """Whether an indented block has equations, and is no program or drawing."""
    return bool(re.search(r" (<-|\+?=) ", block)) and not re.search(
        r"""jd\.|jaxdist|"|\w\.\w+\(""", block
    )


def table(block: str) -> str:
    """A row for each line, with the remark at its end in a cell of its own."""
    rows = []
    for line in block.strip("\n").split("\n"):
        parts = re.split(r" {3,}", line.strip())
        remark = parts.pop() if len(parts) > 1 and not re.search(r"<-|=", parts[-1]) else ""
        formula = "&emsp;".join(map(typeset, parts))
        rows.append(f"<tr><td>{formula}</td><td>{typeset(remark, letters=False)}</td></tr>")
    return f'<div class="formula"><table>{"".join(rows)}</table></div>'


def typeset(text: str, *, letters: bool = True) -> str:
    """Signs, indices and exponents in their usual form; with `letters` single ones are italic."""
    for plain, sign in SIGNS.items():
        text = text.replace(plain, sign)
    text = html.escape(text, quote=False)
    if letters:
        text = re.sub(r"(?<![A-Za-z_])[a-z]+(?![A-Za-z])", lambda x: WORDS.get(x[0], x[0]), text)
    for mark, tag, before in (
        ("_", "sub", r"(?:(?<=\b\w)|(?<=[∑)])|(?<=\b(?:max|min))|(?<=\bmean))"),
        (r"\^", "sup", ""),
    ):
        text = re.sub(
            before + mark + SCRIPT, lambda x, tag=tag: f"<{tag}>{x[1].strip('{}()')}</{tag}>", text
        )
    return re.sub(r"(?<![\w&])([A-Za-z])(?!\w)", r"<i>\1</i>", text) if letters else text
