"""To add a method is to touch five places: its file, the catalogue, the public stub, a case, a reference."""

import inspect
import re
from pathlib import Path

import cases
import catalogue
import pytest
import references
from catalogue import CATALOGUE

import jaxdist as jd

ROOT = Path(__file__).resolve().parents[2]
STUB = (ROOT / "jaxdist" / "__init__.pyi").read_text("utf-8")
# Where many are named for people to read: a command prints the tables.
PRINTED = {"docs/evidence/benchmarks.md", "docs/evidence/studies.md"}
# It has the arguments of each method; test_comparison.py holds it to the catalogue.
STUDY = "configs/studies/all_methods.py"
PLACES = (
    "jaxdist/algorithms/",
    "docs/site/catalogue/",
    "docs/reference/",
    "jaxdist/__init__.pyi",
    "tests/cases/",
    "tests/references/",
)


@pytest.mark.parametrize("name", CATALOGUE)
def test_a_method_has_the_same_name_in_all_five_places(name):
    entry = CATALOGUE[name]
    file = Path(inspect.getfile(entry.make)).relative_to(ROOT / "jaxdist" / "algorithms")
    family = file.parts[0]
    assert entry.make.__name__ == name
    assert name in getattr(catalogue, family).ENTRIES, "in the catalogue of its own family"
    assert f"import {name} as {name}" in STUB or f"    {name} as {name}," in STUB
    assert getattr(jd, name) is entry.make
    assert name in getattr(cases, family).CASES, "with the cases of its own family"
    assert name in references.REFERENCES
    for case in cases.CASES[name].values():
        assert case.make(6).name == name


def test_no_entry_exists_for_an_unknown_method():
    """What is derived from the five places has nothing beside them, but recursions of some arguments."""
    assert set(cases.CASES) == set(CATALOGUE)
    more = {case.recursion for by_label in cases.CASES.values() for case in by_label.values()} - {
        None
    }
    beside = set(references.REFERENCES) - set(CATALOGUE) - more
    assert all(name.startswith(tuple(CATALOGUE)) for name in beside), beside  # a half of one


@pytest.mark.medium
def test_no_other_file_hard_codes_the_list_of_methods():
    """A list of most of them would have to be kept up; of some it is a choice."""
    listed = {}
    for path in sorted(ROOT.rglob("*")):
        name = path.relative_to(ROOT).as_posix()
        kind = path.suffix in (".py", ".pyi", ".md", ".toml") and path.is_file()
        if not kind or name.startswith((".", STUDY, *PLACES)) or name in PRINTED or "/." in name:
            continue
        words = set(re.findall(r"\w+", path.read_text("utf-8", errors="replace")))
        if len(words & set(CATALOGUE)) > 2 * len(CATALOGUE) / 3:
            listed[name] = sorted(words & set(CATALOGUE))
    assert not listed, f"derive these from catalogue.CATALOGUE: {listed}"


def test_a_hard_coded_list_of_methods_is_detected():
    words = set(re.findall(r"\w+", (ROOT / "docs/reference/algorithms.md").read_text("utf-8")))
    assert len(words & set(CATALOGUE)) == len(CATALOGUE)
