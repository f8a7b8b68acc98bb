"""Reads signatures from the source, where they do not depend on the versions of Python and of libraries."""

import ast
import functools
import inspect
import itertools
import re
import sys
from pathlib import Path
from typing import Any, NamedTuple

WIDTH = 80  # A longer signature has one parameter on each line.
Definition = ast.FunctionDef | ast.ClassDef


class Parameter(NamedTuple):
    """A parameter as the source spells it; the annotation and the default may be empty."""

    name: str
    annotation: str = ""
    default: str = ""

    def __str__(self) -> str:
        if not self.annotation:
            return f"{self.name}={self.default}" if self.default else self.name
        return f"{self.name}: {self.annotation}" + (f" = {self.default}" if self.default else "")


@functools.cache
def module_tree(path: Path) -> ast.Module:
    """The syntax tree of a file."""
    return ast.parse(path.read_text("utf-8"))


def definition(value: Any) -> Definition:
    """The statement that defines a function or a class; of several overloads, the implementation."""
    name = value.__name__
    # The `__module__` of an exception is its public one, so other modules that have it are searched too.
    holders = (x for path, x in [*sys.modules.items()] if path.startswith("jaxdist."))
    others = (x for x in holders if vars(x).get(name) is value)
    for holder in itertools.chain([inspect.unwrap(value)], others):
        for statement in reversed(module_tree(Path(inspect.getfile(holder))).body):
            if isinstance(statement, Definition) and statement.name == name:
                return statement
    raise LookupError(f"no module of jaxdist defines {name}")


def parameters(node: Definition) -> list[Parameter]:
    """The parameters of a function or of a class's constructor, including the markers `/` and `*`."""
    if isinstance(node, ast.ClassDef):
        return _of_class(node)
    given = node.args
    positional = [*given.posonlyargs, *given.args]
    defaults = [None] * (len(positional) - len(given.defaults)) + given.defaults
    listed = list(map(_parameter, positional, defaults, strict=True))
    if given.posonlyargs:
        listed.insert(len(given.posonlyargs), Parameter("/"))
    if given.vararg:
        listed.append(_parameter(given.vararg, None, "*"))
    elif given.kwonlyargs:
        listed.append(Parameter("*"))
    listed += map(_parameter, given.kwonlyargs, given.kw_defaults, strict=True)
    if given.kwarg:
        listed.append(_parameter(given.kwarg, None, "**"))
    return [x for x in listed if x.name not in ("self", "cls")]


def signature(name: str, node: Definition) -> str:
    """The signature of a function or a class, under the name that a user writes."""
    listed = [str(parameter) for parameter in parameters(node)]
    if isinstance(node, ast.ClassDef):
        name, returns = f"class {name}", ""
        if not listed:
            return name
    else:
        returns = f" -> {_text(node.returns)}" if node.returns else ""
    line = f"{name}({', '.join(listed)}){returns}"
    if len(line) <= WIDTH:
        return line
    return "\n".join([f"{name}(", *(f"    {parameter}," for parameter in listed), f"){returns}"])


def _of_class(node: ast.ClassDef) -> list[Parameter]:
    for member in node.body:
        if isinstance(member, ast.FunctionDef) and member.name == "__init__":
            return parameters(member)
    fields = [
        Parameter("*")
        if _text(member.annotation).endswith("KW_ONLY")
        else Parameter(_text(member.target), _text(member.annotation), _text(member.value))
        for member in node.body
        if isinstance(member, ast.AnnAssign) and not re.match(r"_\w", _text(member.target))
    ]
    is_keyword_only = any("kw_only=True" in _text(x) for x in node.decorator_list)
    return [Parameter("*"), *fields] if is_keyword_only else fields


def _parameter(argument: ast.arg, default: ast.expr | None, stars: str = "") -> Parameter:
    return Parameter(stars + argument.arg, _text(argument.annotation), _text(default))


def _text(node: ast.expr | None) -> str:
    return "" if node is None else ast.unparse(node).replace("'", '"')
