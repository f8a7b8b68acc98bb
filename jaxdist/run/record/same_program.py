"""Whether two texts of a config or of a module do the same for a run that one of them has made."""

import ast
import hashlib
import itertools
from collections.abc import Callable, Sequence
from typing import Any

from jaxdist.reading import text_files

# Statements that can add something to choose from.
NEW = (ast.Import, ast.ImportFrom, ast.FunctionDef, ast.ClassDef, ast.Assign, ast.AnnAssign)


def same_program(then: str, now: str) -> bool:
    """Whether two texts are equal except for comments, docstrings and formatting.

    >>> same_program("x = 1  # one", "# the first\\nx = 1"), same_program("x = 1", "x = 2")
    (True, False)
    """
    then, now = _plain(then), _plain(now)
    return then == now or (_text_of(then) == _text_of(now) is not None)


def extends(then: str, now: str, keywords: object = None) -> bool:
    """Whether a text is the same program as an earlier one, or has only more to choose from.

    These are new entries of dictionaries and of `Literal`, branches for new texts (`if method == "new"`,
    `case "new"`), and new keywords, imports, functions, classes and variables of names that the earlier text
    does not know.

    Args:
      then: the earlier text.
      now: the present one.
      keywords: of the run that the earlier text has made: it would take a new branch for one of their values.

    >>> extends("rates = {'a': 1}", "b = 2\\nrates = {'a': 1, 'b': b}"), extends("a = {1: 2}", "a = {1: 3}")
    (True, False)
    """
    if same_program(then, now):
        return True
    trees = _tree(_plain(then)), _tree(_plain(now))
    if trees[0] is None or trees[1] is None:
        return False
    known = {name for node in ast.walk(trees[0]) for name in _names(node)}
    texts = {node.value for node in ast.walk(trees[0]) if isinstance(node, ast.Constant)}

    def is_new(value: ast.AST) -> bool:
        if isinstance(value, ast.Tuple | ast.List | ast.Set):
            return all(map(is_new, value.elts))
        text = value.value if isinstance(value, ast.Constant) else None
        return isinstance(text, str) and text not in texts and text not in str(keywords)

    for node in ast.walk(trees[1]):
        _remove_choices(node, known, is_new)
    left = [*trees[0].body]
    for statement in trees[1].body:
        if left and _grown(left[0], statement):
            del left[0]
        elif not isinstance(statement, NEW) or known.intersection(_bound(statement)):
            return False
    return not left


def difference(then: str, now: str) -> str:
    """Describes the first line in which two texts differ.

    >>> difference("a = 1\\nb = 2\\n", "a = 1\\nb = 3\\n")
    "line 2: 'b = 2' then, 'b = 3' now"
    """
    old, new = then.splitlines(), now.splitlines()
    for number, (a, b) in enumerate(itertools.zip_longest(old, new, fillvalue=""), 1):
        if a != b:
            return f"line {number}: {a[:80]!r} then, {b[:80]!r} now"
    return "the ends of its lines"


def checksums(file: bytes) -> str:
    """The SHA-256 of a module's file, and that of its program, which comments do not change."""
    sums = [hashlib.sha256(file).hexdigest()]
    try:
        program = _text_of(text_files.as_program(file))
    except (SyntaxError, ValueError):
        program = None
    return " ".join([*sums, *([hashlib.sha256(program.encode()).hexdigest()] if program else [])])


def same_checksums(then: str, now: str) -> bool:
    """Whether two results of `checksums` are of one program. Earlier releases recorded only the first.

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


def _remove_choices(node: ast.AST, known: set[str], is_new: Callable[[ast.AST], bool]) -> None:
    """Removes from a part of a program what the runs of an earlier one do not reach.

    Args:
      node: is changed.
      known: the names in the earlier program.
      is_new: whether a value is a text that these runs do not know.
    """

    def is_old(subject: ast.AST) -> bool:
        return isinstance(subject, ast.Name) and subject.id in known

    def reached(part: Any) -> list[Any]:
        match part:
            case ast.If(test=test, orelse=others) | ast.IfExp(test=test, orelse=others):
                match test:
                    case ast.Compare(subject, [ast.Eq() | ast.In()], [value]):
                        if is_old(subject) and is_new(value):
                            others = others if isinstance(others, list) else [others]
                            return [each for other in others for each in reached(other)]
            case ast.match_case(pattern=ast.MatchValue(value)):
                if isinstance(node, ast.Match) and is_old(node.subject) and is_new(value):
                    return []
        return [part]

    for name, held in ast.iter_fields(node):
        is_list = isinstance(held, list)
        parts = [each for part in (held if is_list else [held]) for each in reached(part)]
        setattr(node, name, parts if is_list else parts[0])
    if isinstance(node, ast.arguments):
        pairs = zip(node.kwonlyargs, node.kw_defaults, strict=True)
        old = [(x, default) for x, default in pairs if x.arg in known or default is None]
        node.kwonlyargs, node.kw_defaults = [x for x, _ in old], [default for _, default in old]
    if isinstance(node, ast.ImportFrom):
        old = [alias for alias in node.names if alias.name == "*" or known & {*_names(alias)}]
        node.names = old or node.names


def _grown(then: Any, now: Any) -> bool:
    """Whether two parts of programs are equal except for new entries of dictionaries and of `Literal`."""
    if _choices(then):
        return _choices(then) <= _choices(now)
    if isinstance(then, ast.Dict) and isinstance(now, ast.Dict):
        return _has_all(then, now)
    if isinstance(then, ast.AST):
        return type(then) is type(now) and all(
            _grown(getattr(then, name, None), getattr(now, name, None)) for name in then._fields
        )
    if isinstance(then, list):
        return isinstance(now, list) and len(then) == len(now) and all(map(_grown, then, now))
    return type(then) is type(now) and then == now


def _choices(node: Any) -> set[str]:
    """The values of `Literal[...]`; empty for any other part of a program."""
    if not isinstance(node, ast.Subscript) or [*_names(node.value)] != ["Literal"]:
        return set()
    return {*map(ast.dump, getattr(node.slice, "elts", [node.slice]))}


def _has_all(then: ast.Dict, now: ast.Dict) -> bool:
    """Whether a dictionary has the entries of an earlier one in their order, and others with other keys."""
    keys, left = {_dumped(key) for key in then.keys}, [*zip(then.keys, then.values, strict=True)]
    for key, value in zip(now.keys, now.values, strict=True):
        if left and _dumped(key) == _dumped(left[0][0]) and _grown(left[0][1], value):
            del left[0]
        elif not isinstance(key, ast.Constant) or _dumped(key) in keys:
            return False
    return not left


def _dumped(key: ast.expr | None) -> str:
    return ast.dump(key) if key else ""


def _bound(statement: Any) -> Sequence[str]:
    """The names that a new statement gives a meaning."""
    if isinstance(statement, ast.Import | ast.ImportFrom):
        return [(alias.asname or alias.name).partition(".")[0] for alias in statement.names]
    if isinstance(statement, ast.FunctionDef | ast.ClassDef):
        return [statement.name]
    # Of `methods["sgd"] = adam` all names count, for it changes what one of them stands for.
    targets = statement.targets if isinstance(statement, ast.Assign) else [statement.target]
    return [name for target in targets for node in ast.walk(target) for name in _names(node)]


def _names(node: ast.AST) -> Sequence[str]:
    """The names in a part of a program, as it uses or defines them."""
    if isinstance(node, ast.Name):
        return [node.id]
    if isinstance(node, ast.Attribute):
        return [node.attr]
    if isinstance(node, ast.arg):
        return [node.arg]
    if isinstance(node, ast.FunctionDef | ast.ClassDef):
        return [node.name]
    if isinstance(node, ast.alias):
        return [(node.asname or node.name).partition(".")[0]]
    return []
