"""Tells whether two texts of a config or of a module differ in more than comments and layout."""

import ast
import contextlib
import hashlib
import itertools
from importlib.util import decode_source

from jaxdist.utils.credentials import conceal_text


def is_same_source(then: str, now: str) -> bool:
    """Whether two texts are equal except for comments, docstrings, formatting and secrets.

    >>> is_same_source("x = 1  # one", "# the first\\nx = 1"), is_same_source("x = 1", "x = 2")
    (True, False)
    """
    then = conceal_text(_remove_byte_order_mark(then))
    now = conceal_text(_remove_byte_order_mark(now))
    if then == now:
        return True
    old_tree = _dump_syntax_tree(then)
    return old_tree is not None and old_tree == _dump_syntax_tree(now)


def describe_difference(then: str, now: str) -> str:
    """Describes the first line in which two texts differ, which is one of code if that has changed.

    >>> describe_difference("'Old.'\\nb = 2\\n", "'New.'\\n# More.\\nb = 3\\n")
    "line 3: 'b = 2' then, 'b = 3' now"
    """
    number_lines = _number_lines if is_same_source(then, now) else _number_code_lines
    old_lines = number_lines(conceal_text(then))
    new_lines = number_lines(conceal_text(now))
    pairs = itertools.zip_longest(old_lines, new_lines, fillvalue=(0, ""))
    for (old_number, old), (number, new) in pairs:
        if old != new:
            column = [x == y for x, y in itertools.zip_longest(old, new)].index(False)
            excerpt = slice(0, 80) if column < 70 else slice(column - 40, column + 40)
            return f"line {number or old_number}: {old[excerpt]!r} then, {new[excerpt]!r} now"
    return "the ends of its lines"


def _number_lines(text: str) -> list[tuple[int, str]]:
    return list(enumerate(text.splitlines(), start=1))


def _number_code_lines(text: str) -> list[tuple[int, str]]:
    """The lines with their numbers, other than empty ones, comments and docstrings."""
    prose: set[int] = set()
    with contextlib.suppress(SyntaxError, ValueError, RecursionError, MemoryError):
        for node in ast.walk(ast.parse(_remove_byte_order_mark(text))):
            if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
                prose.update(range(node.lineno, (node.end_lineno or 0) + 1))
    lines = _number_lines(text)
    return [(n, x) for n, x in lines if n not in prose and x.strip()[:1] not in ("", "#")]


def compute_checksums(file: bytes) -> str:
    """The SHA-256 of a module's file and the SHA-256 of its syntax tree, which ignores comments."""
    checksums = [hashlib.sha256(file).hexdigest()]
    try:
        tree = _dump_syntax_tree(decode_source(file))
    except SyntaxError, ValueError:
        tree = None
    if tree:
        checksums.append(hashlib.sha256(tree.encode()).hexdigest())
    return " ".join(checksums)


def are_same_checksums(then: str, now: str) -> bool:
    """Whether two results of `compute_checksums` describe the same code.

    Earlier releases recorded only the checksum of the file.

    >>> are_same_checksums("1 5", "2 5"), are_same_checksums("1", "1 5"), are_same_checksums("1", "2 5")
    (True, True, False)
    """
    return not set(then.split()).isdisjoint(now.split())


def _remove_byte_order_mark(text: str) -> str:
    return text.removeprefix("\ufeff")


def _dump_syntax_tree(text: str) -> str | None:
    """The syntax tree of a program without docstrings, as text; None if the program is invalid."""
    tree = _parse_without_docstrings(text)
    try:
        return None if tree is None else ast.dump(tree)
    except RecursionError, MemoryError:
        return None


def _parse_without_docstrings(text: str) -> ast.Module | None:
    try:
        tree = ast.parse(text)
        for node in ast.walk(tree):
            if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
                starts_with_expression = node.body and isinstance(node.body[0], ast.Expr)
                if starts_with_expression and ast.get_docstring(node, clean=False) is not None:
                    node.body = node.body[1:]
        return tree
    except SyntaxError, ValueError, RecursionError, MemoryError:
        return None
