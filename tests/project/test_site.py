"""The site of the documentation: each page has a place, and the names that a page shows exist."""

import re
import sys
from functools import reduce

import pytest
from support.source_tree import ROOT, tracked_files

import jaxdist as jd

sys.path.append(str(ROOT / "docs" / "site"))
import contents

PAGES = [path for path in tracked_files() if path.startswith("docs/") and path.endswith(".md")]


def test_each_page_has_a_place():
    placed = [page for pages in contents.HEADINGS.values() for page in pages]
    below = [page.rstrip("*") for pages in contents.BELOW.values() for page in pages]
    assert "docs/start/tutorial.md" in PAGES
    for page in {*PAGES} - {"docs/README.md"}:
        name = page.removesuffix(".md")
        assert name in placed or name.startswith(tuple(below)), f"add {name} to contents.py"


def test_the_folders_are_those_of_the_side_bar():
    for heading, pages in contents.HEADINGS.items():
        assert {x.split("/")[1] for x in pages if x.startswith("docs/")} == {heading.lower()}


@pytest.mark.parametrize("page", PAGES)
def test_the_public_names_on_a_page_exist(page):
    text = (ROOT / page).read_text("utf-8")
    for name in set(re.findall(r"\bjd((?:\.[a-zA-Z_]\w*)+)", text)):
        reduce(getattr, name[1:].split("."), jd)
