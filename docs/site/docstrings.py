"""Turns the docstrings, which are plain text, into the markup that Sphinx reads."""

import re

import formulas


def to_rst(app, what, name, value, options, lines: list[str]) -> None:
    """Changes the lines of a docstring in place: formulas are typeset, drawings stay as they are."""
    result: list[str] = []
    indent = 0  # of the last text
    is_literal = False
    for block in re.split(r"\n\s*\n", "\n".join(lines)):
        depth = min(len(line) - len(line.lstrip()) for line in block.split("\n"))
        is_doctest = block.lstrip().startswith(">>>")
        if result and depth >= indent + 3 and not is_doctest:
            if formulas.is_formula(block):
                result += [
                    " " * indent + ".. raw:: html",
                    " " * (indent + 3) + formulas.table(block),
                ]
            else:
                result += [block] if is_literal else [" " * indent + "::", block]
            is_literal = not formulas.is_formula(block)
            continue
        is_literal = False
        text, *doctest = re.split(r"^(?=\s*>>>)", block, maxsplit=1, flags=re.MULTILINE)
        result.append("\n".join([prose(text), *doctest]) if text else block)
        if text.strip():
            last = text.rstrip().split("\n")[-1]
            indent = len(last) - len(last.lstrip())
    lines[:] = "\n\n".join(result).split("\n")


def prose(text: str) -> str:
    """Text in which `x` becomes code, and signs that mean something to Sphinx stay signs."""
    # A list of papers has one a line, or a few lines each, which end with its number.
    text = re.sub(r"(arXiv:[\d.]+(?: \([^)]*\))?\n)(?= *[A-Z])", r"\1\n", text)
    parts = re.split(r"(`[^`]+`)", text)  # text and code in turn
    marked = escaped(parts[0])
    for code, after in zip(parts[1::2], parts[2::2], strict=True):
        # Code ends where a word would go on, as in `Array`s.
        end = "\\ " if after[:1].isalnum() else ""
        marked += f"`{code}`{end}{escaped(after)}"
    return marked


def escaped(text: str) -> str:
    """Plain text, with links to papers on arXiv."""
    stressed = r"(?<![\w*])\*\w+\*(?![\w*])"
    text = re.sub(rf"({stressed})|([\\|`*])", lambda m: m[1] or f"\\{m[2]}", text)
    text = re.sub(r"(?<=\w)_(?!\w)", r"\\_", text)
    return re.sub(r"arXiv:(\d{4}\.\d{4,5})", r"`arXiv:\1 <https://arxiv.org/abs/\1>`__", text)
