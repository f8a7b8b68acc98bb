"""Formats `--help` in groups, which tyro has only for nested arguments.

A docstring asks for groups with sections such as `Data options:`, which are written like `Args:`.
"""

import inspect
import re
import shutil
import textwrap
from collections.abc import Callable, Collection, Mapping
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin

from jaxdist.utils.annotations import read_option_types, read_signature

Groups = Mapping[str, Mapping[str, str]]  # The description of each name, by the title of its group.

SECTION = re.compile(r"^(\w[\w -]* options|Args|Attributes):\n((?: .*\n?)+)", re.MULTILINE)
ENTRY = re.compile(r"^(\w+): (.*(?:\n .*)*)", re.MULTILINE)
WIDEST_NAME = 30
WIDEST_LINE = 110


def read_sections(documented: object) -> Groups:
    """The descriptions of the parameters of a function, or of the fields of a class, by section."""
    return {
        title: {name: " ".join(text.split()) for name, text in ENTRY.findall(textwrap.dedent(body))}
        for title, body in SECTION.findall(inspect.getdoc(documented) or "")
    }


def read_summary(function: Callable[..., Any]) -> str:
    """The docstring of a function without these sections."""
    return SECTION.sub("", inspect.getdoc(function) or "").strip()


def read_groups(function: Callable[..., Any]) -> Groups:
    """The parameters of a function in the groups of its docstring; empty if it has none."""
    parameters = read_signature(function).parameters
    sections = read_sections(function)
    groups = {
        title: {name: text for name, text in entries.items() if name in parameters}
        for title, entries in sections.items()
        if title.endswith(" options")
    }
    described = {name for entries in groups.values() for name in entries}
    if not described:
        return {}
    ungrouped = sections.get("Args", {})
    others = {name: ungrouped.get(name, "") for name in parameters if name not in described}
    groups["Other options"] = groups.get("Other options", {}) | others
    return {title: entries for title, entries in groups.items() if entries}


def format_options(
    function: Callable[..., Any],
    program: str,
    recipe: Mapping[str, Any],
) -> str:
    """The help of a function with groups.

    The values of the `recipe` are shown in place of the defaults.
    """
    groups = describe_options(function, recipe)
    return format_groups(f"{program} [OPTIONS]", read_summary(function), groups)


def describe_options(
    function: Callable[..., Any],
    recipe: Mapping[str, Any],
    *,
    without: Collection[str] = (),
) -> Groups:
    """The usage and the description of each flag; see `format_options`."""
    parameters = read_signature(function).parameters
    hints = read_option_types(function)
    groups: dict[str, dict[str, str]] = {}
    for title, entries in read_groups(function).items():
        groups[title] = {}
        for name, text in entries.items():
            if name in without:
                continue
            default = parameters[name].default
            description = text
            if name in recipe:
                default = recipe[name]
                description = text.partition(" (default: ")[0]
            flag = name.replace("_", "-")
            hint = hints.get(name, type(default))
            usage = f"--{flag}, --no-{flag}" if hint is bool else f"--{flag} {_format_type(hint)}"
            groups[title][usage] = " ".join(filter(None, [description, _format_default(default)]))
    return groups


def format_groups(usage: str, about: str, groups: Groups) -> str:
    """A whole help text."""
    summary = textwrap.fill(about, _measure_width())
    return f"usage: {usage}\n\n{summary}\n{format_columns(groups)}"


def format_columns(groups: Groups) -> str:
    """Lays the groups out in two columns that fit the terminal."""
    width = _measure_width()
    longest = max((len(name) for entries in groups.values() for name in entries), default=0)
    indent = " " * (min(longest, WIDEST_NAME) + 4)
    lines = []
    for title, entries in groups.items():
        lines += ["", f"{title}:"]
        for name, text in entries.items():
            start = f"  {name}  ".ljust(len(indent))
            if len(start) > len(indent) or not text:
                lines.append(start.rstrip())
                start = indent
            lines += textwrap.wrap(
                text, width, initial_indent=start, subsequent_indent=indent, break_on_hyphens=False
            )
    return "\n".join(lines)


def _measure_width() -> int:
    return min(max(shutil.get_terminal_size().columns, 60), WIDEST_LINE)


def _format_type(hint: Any) -> str:
    """The placeholder for the values of a type.

    >>> [_format_type(x) for x in (int | None, tuple[str, ...], Literal["a", "b"], bool | None)]
    ['INT', '[STR ...]', '{a,b}', '{True,False}']
    """
    origin = get_origin(hint)
    arguments = get_args(hint)
    if origin in (Union, UnionType):
        return "|".join(_format_type(x) for x in arguments if x is not NoneType)
    if origin is Literal:
        return "{" + ",".join(map(str, arguments)) + "}"
    if arguments:
        return f"[{_format_type(arguments[0])} ...]"
    return "{True,False}" if hint is bool else getattr(hint, "__name__", "value").upper()


def _format_default(default: Any) -> str:
    if default is inspect.Parameter.empty:
        return "(required)"
    if default in (None, (), ""):  # The description says what applies then.
        return ""
    values = default if isinstance(default, tuple) else [default]
    return f"(default: {' '.join(map(str, values))})"
