"""The law of words: identifiers are the field's standard terms, or say what the value is.

As in `test_structure.py` a law is a function from a file's path and text to complaints, and `BAD` and `GOOD`
show that it can fail. Prose, docstrings and messages are English and may use every word.
"""

import ast
from collections.abc import Iterator

import pytest
from source_tree import report, tracked_files

# Each is a word of a sentence, and says nothing of the value that it names; what to write instead.
VAGUE = {
    "said": "message, line, text",
    "told": "statuses, results, reported",
    "says": "message, line, text",
    "one": "what it is one of: status, graph, instruction",
    "own": "local, mine, self_weight, share",
    "found": "match, restored, inspection, present",
    "here": "local, source",
    "there": "present, remote, target",
    "who": "process, alive, mask",
}
# Programs that were written for earlier releases, with the names that these had.
OF_RELEASES = "tests/releases/programs/"


def identifiers(tree: ast.AST) -> Iterator[tuple[int, str]]:
    """Every identifier of a program as (line, name): variables, parameters, fields, functions, keywords.

    In a syntax tree whatever is a text and no constant is an identifier, in f-strings too.
    """
    for node in ast.walk(tree):
        if isinstance(node, ast.Constant):
            continue
        for _, value in ast.iter_fields(node):
            for name in value if isinstance(value, list) else [value]:
                if isinstance(name, str):
                    yield getattr(node, "lineno", 0), name


def plain_words(path: str, source: str) -> list[str]:
    """No identifier is a word that says nothing of its value."""
    return sorted(
        {
            f"{path}:{line}: nothing is called {name}: write what it is ({VAGUE[name]})"
            for line, name in identifiers(ast.parse(source))
            if name in VAGUE
        }
    )


@pytest.mark.medium
def test_no_python_file_has_a_vague_identifier():
    files = {
        path: text
        for path, text in tracked_files().items()
        if path.endswith(".py") and not path.startswith(OF_RELEASES)
    }
    # Of a listing without them there would be nothing to complain of.
    assert {"jaxdist/__init__.py", "tests/runs.py", "benchmarks/soak.py"} <= set(files)
    report([wrong for path, text in files.items() for wrong in plain_words(path, text)])


PATH = "jaxdist/mixing/exact.py"
BAD = [
    (PATH, "one = 1"),
    (PATH, "for one in rounds: pass"),
    (PATH, "f = lambda one: 1"),
    (PATH, "x = [1 for who in alive]"),
    (PATH, "if (found := match(x)): pass"),
    (PATH, "def own(x): pass"),
    (PATH, "def f(x, *, here): pass"),
    (PATH, "async def told(x): pass"),
    (PATH, "class Links(NamedTuple):\n    own: float"),
    (PATH, "x = round.own"),
    (PATH, "f(there=1)"),
    (PATH, "def f():\n    nonlocal told"),
    (PATH, "import json as said"),
    (PATH, "from json import dumps as says"),
    (PATH, "try:\n    f()\nexcept ValueError as said:\n    pass"),
    (PATH, "match x:\n    case [first, *found]:\n        pass"),
    (PATH, "f'{one:.2f}'"),
]
GOOD = [
    (PATH, "def f(x):\n    '''One says who found its own here and there.'''"),
    (PATH, "raise Refused(f'{name} was told what one said')"),
    (PATH, "x = lock['who'] if 'found' in lock else 'own'"),
    (PATH, "own_key, everyone, announced, unfounded = keys"),
    (PATH, "from jaxdist.cli import place  # of where, not of a job"),
]


@pytest.mark.parametrize(("path", "source"), BAD)
def test_the_check_can_fail(path, source):
    assert plain_words(path, source)


@pytest.mark.parametrize(("path", "source"), GOOD)
def test_the_check_accepts_valid_code(path, source):
    assert plain_words(path, source) == []


@pytest.mark.parametrize("word", VAGUE)
def test_every_vague_word_is_rejected(word):
    assert plain_words(PATH, f"x = {word}")
    assert plain_words(PATH, f"x.{word} = 1")
