"""Whether two texts of a config or of a module differ in more than comments and layout."""

import ast
import hashlib
import itertools

from jaxdist.storage import text_files


def same_source(then: str, now: str) -> bool:
    """Whether two texts are equal except for comments, docstrings and formatting.

    >>> same_source("x = 1  # one", "# the first\\nx = 1"), same_source("x = 1", "x = 2")
    (True, False)
    """
    then, now = _plain(then), _plain(now)
    return then == now or (_text_of(then) == _text_of(now) is not None)


def difference(then: str, now: str) -> str:
    """Describes the first line in which two texts differ.

    >>> difference("a = 1\\nb = 2\\n", "a = 1\\nb = 3\\n")
    "line 2: 'b = 2' then, 'b = 3' now"
    """
    old, new = then.splitlines(), now.splitlines()
    for number, (a, b) in enumerate(itertools.zip_longest(old, new, fillvalue=""), 1):
        if a != b:
            column = [x == y for x, y in itertools.zip_longest(a, b)].index(False)
            shown = slice(0, 80) if column < 70 else slice(column - 40, column + 40)
            return f"line {number}: {a[shown]!r} then, {b[shown]!r} now"
    return "the ends of its lines"


def checksums(file: bytes) -> str:
    """The SHA-256 of a module's file and the SHA-256 of its syntax tree, which ignores comments."""
    sums = [hashlib.sha256(file).hexdigest()]
    try:
        program = _text_of(text_files.as_program(file))
    except (SyntaxError, ValueError):
        program = None
    return " ".join([*sums, *([hashlib.sha256(program.encode()).hexdigest()] if program else [])])


def same_checksums(then: str, now: str) -> bool:
    """Whether two results of `checksums` describe the same code.

    Earlier releases recorded only the checksum of the file.

    >>> same_checksums("1 5", "2 5"), same_checksums("1", "1 5"), same_checksums("1", "2 5")
    (True, True, False)
    """
    return not {*then.split()}.isdisjoint(now.split())


def _plain(text: str) -> str:
    return text.removeprefix("\ufeff")  # a byte-order mark


def _text_of(text: str) -> str | None:
    """The syntax tree of a program without docstrings, as text; None if the program is invalid."""
    tree = _tree(text)
    try:
        return tree and ast.dump(tree)
    except (RecursionError, MemoryError):
        return None


def _tree(text: str) -> ast.Module | None:
    try:
        tree = ast.parse(text)
        for node in ast.walk(tree):
            if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
                documented = node.body and isinstance(node.body[0], ast.Expr)
                if documented and ast.get_docstring(node, clean=False) is not None:
                    node.body = node.body[1:]
        return tree
    except (SyntaxError, ValueError, RecursionError, MemoryError):
        return None
