"""The import layers inside of `run` and `fields`: a part imports only those that stand before it."""

import pytest
from support.import_layers import PARTS, part_of
from support.source_tree import imports, module_of, parse, python_files, report


def imported(path: str, source: str) -> set[tuple[str, str]]:
    """The parts of `run` and `fields` that a file imports, each with the name by which it does so."""
    names = {name for _, name in imports(path, parse(source))}
    return {(part_of(name.split(".")), name) for name in names}


def complaints(path: str, source: str) -> list[str]:
    """What a file of `run` or `fields` imports against the layers."""
    part = part_of(module_of(path))
    root = part.partition(".")[0]
    may = PARTS[root].get(part, "") if part else ""
    return [
        f"{path}: imports {name}: of {root}, {part} may import {may or 'nothing'}; move what both need to a "
        "package below both"
        for other, name in sorted(imported(path, source))
        if other.partition(".")[0] == root and part and other not in {part, *may.split()}
    ]


@pytest.mark.medium
def test_every_package_imports_only_what_its_layer_allows():
    report(
        [
            wrong
            for path, text in python_files("jaxdist").items()
            for wrong in complaints(path, text)
        ]
    )


@pytest.mark.parametrize("layers", PARTS.values(), ids=PARTS)
def test_only_parts_that_stand_before_it_may_be_imported(layers):
    order = list(layers)
    for name, may in layers.items():
        assert {*may.split()} <= {*order[: order.index(name)]}


@pytest.mark.medium
@pytest.mark.parametrize("layers", PARTS.values(), ids=PARTS)
def test_nothing_is_allowed_that_is_unused(layers):
    used = {
        (part_of(module_of(path)), other)
        for path, text in python_files("jaxdist").items()
        for other, _ in imported(path, text)
    }
    assert {(name, other) for name, may in layers.items() for other in may.split()} <= used


@pytest.mark.parametrize(
    ("path", "source"),
    [
        ("jaxdist/run/experiment.py", "from jaxdist.run.entry.train import train"),
        ("jaxdist/run/record/as_json.py", "from jaxdist.run import experiment"),
        ("jaxdist/run/entry/train.py", "def f():\n    from ..sweeps import sweep"),
        ("jaxdist/fields/tables/columns.py", "from jaxdist.fields.text import tokens"),
    ],
)
def test_the_check_can_fail(path, source):
    assert complaints(path, source)


@pytest.mark.parametrize(
    ("path", "source"),
    [
        ("jaxdist/run/sweeps/sweep.py", "from jaxdist.run import loop\nfrom . import halving"),
        ("jaxdist/cli/train.py", "from jaxdist.run.entry.train import train"),
        ("jaxdist/fields/speech/speech_task.py", "from jaxdist.fields.text import text_hashes"),
    ],
)
def test_the_check_accepts_valid_code(path, source):
    assert complaints(path, source) == []
