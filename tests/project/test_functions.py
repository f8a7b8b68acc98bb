"""Checks about functions and fields: rooms read by name, wrappers that drop no field.

As in `test_structure.py` a check maps a file's path and text to complaints, and `BAD` and `GOOD`
show that each can fail.
"""

import ast

import pytest
from support.source_tree import name_of, parse, python_files, report, walk

ROOMS = {"shared", "local"}


def rooms_by_name(path: str, source: str) -> list[str]:
    """What a room holds is read by its name: `state.local.params`, and never by its place."""
    wrong = []
    for node in walk(parse(source)):
        if isinstance(node, ast.Subscript) and _is_room(node.value):
            place = node.slice.value if isinstance(node.slice, ast.Constant) else ""
            if isinstance(place, int) or isinstance(node.slice, ast.Slice):
                wrong.append(f"{path}:{node.lineno}: reads a room by place: write its field")
        elif isinstance(node, ast.Assign) and _is_room(node.value):
            unpacked = [target for target in node.targets if isinstance(target, ast.Tuple)]
            wrong += [f"{path}:{node.lineno}: unpacks a room by place: write its fields"] * len(
                unpacked
            )
    return wrong


def _is_room(node: ast.AST) -> bool:
    return isinstance(node, ast.Attribute) and node.attr in ROOMS


def wrappers_replace(path: str, source: str) -> list[str]:
    """A function that takes an `Algorithm` makes another of it by `_replace`: a new field is kept."""
    return [
        f"{path}:{call.lineno}: {node.name} builds an Algorithm anew: write algorithm._replace(...), which "
        "keeps fields that it does not know"
        for node in walk(parse(source))
        if isinstance(node, ast.FunctionDef)
        and any(
            argument.annotation and name_of(argument.annotation) == "Algorithm"
            for argument in (*node.args.args, *node.args.kwonlyargs)
        )
        for call in walk(node)
        if isinstance(call, ast.Call) and name_of(call.func) == "Algorithm"
    ]


def algorithms_by_keyword(path: str, source: str) -> list[str]:
    """An `Algorithm` is made with its fields by name, so that none is taken for another."""
    return [
        f"{path}:{node.lineno}: gives Algorithm a field by place: write name=..., init=..."
        for node in walk(parse(source))
        if isinstance(node, ast.Call)
        and name_of(node.func) == "Algorithm"
        and (node.args or "name" not in {keyword.arg for keyword in node.keywords})
    ]


def one_numbering(path: str, source: str) -> list[str]:
    """The first process is the coordinator's: on a TPU slice `jax.process_index()` is 0 in another one."""
    return [
        f"{path}:{node.lineno}: compares jax.process_index() with a number: write coordinator.is_first()"
        for node in walk(parse(source))
        if isinstance(node, ast.Compare)
        and ast.unparse(node.left) == "jax.process_index()"
        and isinstance(node.comparators[0], ast.Constant)
    ]


CHECKS = [rooms_by_name, wrappers_replace, algorithms_by_keyword, one_numbering]


@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
def test_the_package_passes_every_check(check):
    report([wrong for path, text in python_files("jaxdist").items() for wrong in check(path, text)])


@pytest.mark.medium
@pytest.mark.parametrize(
    "check", [rooms_by_name, algorithms_by_keyword], ids=lambda check: check.__name__
)
def test_the_example_code_passes_every_check(check):
    files = python_files("tests", "examples", "benchmarks", "configs")
    report([wrong for path, text in files.items() for wrong in check(path, text)])


HERE = "jaxdist/communication/mixing/exact.py"
BAD = [
    (one_numbering, "jaxdist/run/entry/train.py", "first = jax.process_index() == 0"),
    (rooms_by_name, HERE, "x = state" + ".local[0]"),
    (rooms_by_name, HERE, "f(new.shared" + "[:2])"),
    (rooms_by_name, HERE, "x, y = state" + ".local"),
    (
        wrappers_replace,
        HERE,
        "def faulty(algorithm: Algorithm) -> Algorithm:\n    return Algorithm"
        + "(name='a', init=f)",
    ),
    (algorithms_by_keyword, HERE, "jd.Algorithm" + "(init, update)"),
    (algorithms_by_keyword, HERE, "Algorithm" + "(init=f)"),
]
GOOD = [
    (rooms_by_name, HERE, "x = state.local.params\ny = state.shared['w']\nlocal[0]"),
    (wrappers_replace, HERE, "def f(a: Algorithm) -> Algorithm:\n    return a._replace(name='b')"),
    (algorithms_by_keyword, HERE, "Algorithm(name='a', init=f)"),
]


@pytest.mark.parametrize(("check", "path", "source"), BAD)
def test_every_check_can_fail(check, path, source):
    assert check(path, source)


@pytest.mark.parametrize(("check", "path", "source"), GOOD)
def test_every_check_accepts_valid_code(check, path, source):
    assert check(path, source) == []


def test_every_check_is_shown_to_fail():
    assert set(CHECKS) == {check for check, _, _ in BAD}
