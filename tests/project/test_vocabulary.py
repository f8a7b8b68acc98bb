"""Help, messages and public docstrings use the standard terms of the field."""

import ast
import re
from collections.abc import Iterator

import generate
import pytest
from support.source_tree import parse, python_files, report, walk

# A pattern, and what to write instead.
AVOIDED = {
    r"can not": "cannot",
    r"anew": "again, or from scratch",
    r"for ever": "forever",
    r"(?:go|goes) on\b(?! the)": "continue, or resume",
    r"liars?|lying workers?|workers that lie": "Byzantine worker",
    r"(?:optax|inner|outer|local|elementwise|server's) rules?": "optimizer",
    r"robust rules?": "robust aggregator",
    r"(?:a|an|the|your|of) (?:pictures?|sounds)": "image, plot, or audio file",
    r"displacements?": "model delta",
    r"(?:personal|mutable) entries": "personal parameters, or mutable collections",
    r"(?:are|is|was) dealt": "assigned, or sharded",
    r"absent workers?|(?:is|are|be) absent": "dropped out",
    r"(?:the other|another|all) jobs?": "site",
    r"behind a URL": "in object storage",
    r"(?<!there )is no (?:folder|file|program|number|text)\b(?=[;,:]|$)": "is not a ...",
    r"write (?:jaxdist|pip|python|apt-get)": "run, for a command",
}
PATTERNS = {re.compile(rf"\b(?:{pattern})\b"): cure for pattern, cure in AVOIDED.items()}
# The released examples of `jd.Refused` print these words, and have to keep their output.
RELEASED = "jd.execute was given an optax rule"


def complaints(place: str, text: str) -> list[str]:
    prose = " ".join(text.split()).replace(RELEASED, "")
    return [
        f"{place}: '{match[0]}': write {cure}"
        for pattern, cure in PATTERNS.items()
        if (match := pattern.search(prose))
    ]


def messages(source: str) -> Iterator[tuple[int, str]]:
    """The strings of a file that have several words and are not docstrings."""
    nodes = list(walk(parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        is_text = isinstance(node, ast.Constant) and isinstance(node.value, str)
        if is_text and " " in node.value and node not in docstrings:
            yield node.lineno, node.value


def test_messages_use_standard_terms():
    report(
        [
            complaint
            for path, source in python_files("jaxdist").items()
            for line, text in messages(source)
            for complaint in complaints(f"{path}:{line}", text)
        ]
    )


def test_help_and_public_docstrings_use_standard_terms():
    """The reference has the text of all of them, and another test keeps it current."""
    pages = [*generate.FOLDER.glob("api/*.md"), generate.FOLDER / "cli.md"]
    texts = {x.name: re.sub(r"(?s)```.*?```|`[^`]*`", "CODE", x.read_text("utf-8")) for x in pages}
    templates = {x: text for x, text in python_files("jaxdist").items() if "/templates/" in x}
    assert "jaxdist.md" in texts
    assert templates
    report([x for place, text in (texts | templates).items() for x in complaints(place, text)])


@pytest.mark.parametrize(
    "text", ["it can not be read", "an optax\n  rule", "write pip install jax", "x is no folder; y"]
)
def test_an_avoided_word_is_found(text):
    assert complaints("file", text)


@pytest.mark.parametrize(
    "text", ["the linear scaling rule", "there is no folder x", "write seed=0"]
)
def test_standard_english_passes(text):
    assert not complaints("file", text)
