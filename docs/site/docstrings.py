"""Converts docstrings, which are plain text with Google-style sections, to Markdown."""

import inspect
import re
import textwrap
from collections.abc import Iterable, Sequence

# Sections that consist of `name: description` items.
LISTS = ("Args", "Attributes", "Advanced attributes", "Raises")
SECTION = re.compile(r"^([A-Z][a-z]+(?: attributes)?):\n(?= )", re.MULTILINE)
TITLES = {"Args": "Arguments"}


def summary(docstring: str | None) -> str:
    """The first paragraph of a docstring, on one line."""
    return " ".join(inspect.cleandoc(docstring or "").split("\n\n")[0].split())


def sections(docstring: str | None) -> list[tuple[str, str]]:
    """The sections of a docstring as (title, text); text outside of any section has an empty title."""
    first, *rest = SECTION.split(inspect.cleandoc(docstring or ""))
    parts = [("", first)]
    for title, text in zip(rest[::2], rest[1::2], strict=True):
        body, *after = re.split(r"^(?=\S)", text, maxsplit=1, flags=re.MULTILINE)
        parts += [(title, textwrap.dedent(body)), ("", "".join(after))]
    return [(title, text.strip("\n")) for title, text in parts if text.strip()]


def items(text: str) -> dict[str, str]:
    """The descriptions in a section such as `Args`, by name."""
    pairs = (" ".join(item.split()).partition(": ") for item in re.split(r"\n(?=\S)", text))
    return {name: description for name, _, description in pairs}


def references(docstring: str | None) -> list[str]:
    """The publications that a docstring cites, one string each."""
    return publications(dict(sections(docstring)).get("References", ""))


def publications(text: str) -> list[str]:
    """The publications in a paragraph of citations."""
    # A publication starts on a new line, after the year, the arXiv number or a remark of the previous one.
    starts = r"(?:(?<=\d{4})|(?<=\d{4}\.)|(?<=\))|(?<=\)\.))\n(?=[A-Z])"
    return [" ".join(paper.split()) for paper in re.split(starts, text) if paper]


def markdown(docstring: str | None) -> str:
    """A whole docstring in Markdown."""
    parts = []
    for title, text in sections(docstring):
        if title:
            parts.append(f"**{TITLES.get(title, title)}**")
        if title in LISTS:
            named = items(text).items()
            parts.append(
                bullets(f"`{name}`: {prose(x)}" if x else prose(name) for name, x in named)
            )
        elif title == "References":
            parts.append(bullets(map(prose, references(docstring))))
        else:
            parts.append(paragraphs(text))
    return "\n\n".join(parts)


def paragraphs(text: str) -> str:
    """Prose, in which examples and indented blocks such as formulas and drawings become code blocks."""
    blocks: list[tuple[str, str]] = []  # (language, text); prose has no language
    for block in re.split(r"\n\s*\n", text):
        before, *example = re.split(r"^(?= *>>>)", block, maxsplit=1, flags=re.MULTILINE)
        is_indented = all(line.startswith("  ") for line in before.splitlines())
        for language, part in (
            ("text" if is_indented else "", before),
            ("pycon", "".join(example)),
        ):
            if not part:
                continue
            if language and blocks and blocks[-1][0] == language:
                part = f"{blocks.pop()[1]}\n\n{part}"
            blocks.append((language, part.rstrip()))
    return "\n\n".join(
        f"```{language}\n{textwrap.dedent(part)}\n```" if language else prose(part)
        for language, part in blocks
    )


def prose(text: str) -> str:
    """Plain text with `code` in it: Markdown syntax is escaped, and papers are linked."""
    parts = re.split(r"(`[^`]+`)", text)
    parts[::2] = map(_escaped, parts[::2])
    # Line breaks are dropped, so that no wrapped line starts with a sign that opens a list or a heading.
    lines = re.split(r"(?<=[:.;,])\n(?=- )", "".join(parts))
    return "\n".join(" ".join(line.split()) for line in lines)


def _escaped(text: str) -> str:
    emphasis = r"(?<![\w*])\*\w+\*(?![\w*])"
    special = r"[\\*$~`]|<(?=[A-Za-z/])|(?<![^\W_])_|_(?![^\W_])|\](?=\()"
    text = re.sub(rf"({emphasis})|({special})", lambda match: match[1] or f"\\{match[2]}", text)
    # Some renderers would turn the two hyphens of an option into a dash.
    text = re.sub(r"(?<![\w-])--[a-z][a-z0-9-]*", r"`\g<0>`", text)
    return re.sub(r"arXiv:(\d{4}\.\d{4,5})", r"[arXiv:\1](https://arxiv.org/abs/\1)", text)


def bullets(lines: Iterable[str]) -> str:
    """A Markdown list."""
    return "\n".join(f"- {line}" for line in lines)


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """A Markdown table."""
    lines = [" | ".join(cell.replace("|", r"\|") for cell in row) for row in (header, *rows)]
    lines.insert(1, " | ".join("---" for _ in header))
    return "\n".join(f"| {line} |" for line in lines)
