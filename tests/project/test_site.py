"""The site of the documentation: each page has a place, and the names that a page shows exist."""

import re
import sys
from functools import reduce

import pytest
from catalogue import CATALOGUE
from source_tree import ROOT, tracked_files

import jaxdist as jd

sys.path.append(str(ROOT / "docs" / "site"))
import contents
import docstrings
import generate

PAGES = [path for path in tracked_files() if path.startswith("docs/") and path.endswith(".md")]


def test_each_page_has_a_place():
    placed = [page for pages in contents.HEADINGS.values() for page in pages]
    below = [page.rstrip("*") for pages in contents.BELOW.values() for page in pages]
    assert "docs/tutorial.md" in PAGES
    for page in PAGES:
        name = page.removesuffix(".md")
        assert name in placed or name.startswith(tuple(below)), f"add {name} to contents.py"


@pytest.mark.parametrize("page", PAGES)
def test_the_public_names_on_a_page_exist(page):
    text = (ROOT / page).read_text("utf-8")
    for name in set(re.findall(r"\bjd((?:\.[a-zA-Z_]\w*)+)", text)):
        reduce(getattr, name[1:].split("."), jd)


def test_a_method_has_a_page_with_its_row_and_docstring():
    for name, entry in CATALOGUE.items():
        page = generate.method(name, entry)
        assert f"# {name}\n" in page
        assert entry.sends in page
        assert f"autofunction:: jaxdist.{name}\n" in page


def test_public_modules_and_their_names_are_found():
    modules = dict(generate.public_modules("jaxdist", jd))
    assert {"jaxdist.topology", "jaxdist.data.split", "jaxdist.clock"} <= set(modules)
    assert "jaxdist.algorithms" not in modules
    page = generate.module("jaxdist.topology", jd.topology)
    assert "autofunction:: jaxdist.topology.ring\n" in page
    assert "Callable" not in page


def test_execute_comes_first_and_every_command_has_its_options():
    assert re.findall(r":: jaxdist\.(\w+)", generate.module("jaxdist", jd))[:2] == [
        "execute",
        "train",
    ]
    page = generate.commands()
    assert "--threshold" in page.split("## jaxdist predict")[1].split("## ")[0]


@pytest.mark.parametrize(
    ("plain", "marked"),
    [
        ("`x` and `y` of *one*, 2 * 3", r"``x`` and ``y`` of *one*, 2 \* 3"),
        ("`Array`s", r"``Array``\ s"),
        (
            "With x,\n\n    x_i *y\n\n    z\n\nand so on.",
            "With x,\n\n::\n\n    x_i *y\n\n    z\n\nand so on.",
        ),
        (
            "So\n\n    x_i <- sum_j local_steps^2    if a < b",
            'So\n\n.. raw:: html\n\n   <div class="formula"><table><tr><td><i>x</i><sub><i>i</i></sub> ← '
            "∑<sub><i>j</i></sub> local_steps<sup>2</sup></td><td>if a &lt; b</td></tr></table></div>",
        ),
        ("Example:\n  >>> `x` * 2", "Example:\n\n  >>> `x` * 2"),
        ("arXiv:1705.09056", "`arXiv:1705.09056 <https://arxiv.org/abs/1705.09056>`__"),
    ],
)
def test_a_docstring_becomes_markup(plain, marked):
    lines = plain.split("\n")
    docstrings.to_rst(None, "", "", None, None, lines)
    assert "\n".join(lines) == marked
