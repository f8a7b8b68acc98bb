"""A benchmark replaces its own results in docs/evidence/benchmarks.md, and nothing else."""

import doctest
import re

import pytest

from benchmarks.__main__ import BENCHMARKS
from benchmarks.harness import alternating, page
from jaxdist.errors import Refused


def section(name, results):
    return (
        f"## {name}\n\nA conclusion.\n\n{page.BEGIN.format(name)}{results}{page.END}\n\nA note.\n"
    )


def test_results_replace_only_the_earlier_results_of_their_benchmark():
    before = section("first", "old\n") + section("second", "old\n") + section("third", "old\n")
    after = section("first", "old\n") + section("second", "new\n") + section("third", "old\n")
    assert page.replaced(before, "second", "new\n") == after
    with pytest.raises(Refused, match="no place for fourth"):
        page.replaced(before, "fourth", "new\n")


def test_the_page_has_a_place_for_every_benchmark():
    text = page.PAGE.read_text("utf-8")
    assert sorted(re.findall(page.BEGIN.format(r"(\w+)"), text)) == sorted(BENCHMARKS)
    assert text.count(page.END) == len(BENCHMARKS)


def test_the_doctests_pass():
    assert doctest.testmod(alternating).failed == 0
