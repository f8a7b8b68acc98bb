"""Merges the repeated flags of a command line, of which the parser would keep only the last."""

import dataclasses
import re
from collections.abc import Callable, Iterator, Sequence
from types import UnionType
from typing import Annotated, Any, NamedTuple, Union, get_args, get_origin

import tyro

from jaxdist.utils.annotations import read_option_types

# The parser gets this before an item of a list that it would take for a flag. No command line can hold it.
ESCAPE = "\0"


class Flag(NamedTuple):
    """A flag with the words up to the next one. `name` is empty for the words before the first flag."""

    name: str
    words: list[str]

    @property
    def values(self) -> list[str]:
        """The words without the flag itself."""
        _, equals, value = self.words[0].partition("=")
        return [value, *self.words[1:]] if equals else self.words[1:]


def split_flags(words: Sequence[str]) -> list[Flag]:
    """Splits a command line before each flag, up to the word `--`.

    >>> [(flag.name, flag.values) for flag in split_flags(["--batch-size=8", "--file", "a", "b"])[1:]]
    [('batch_size', ['8']), ('file', ['a', 'b'])]
    """
    flags = [Flag("", [])]
    for index, word in enumerate(words):
        if word == "--":
            return [*flags, Flag("", list(words[index:]))]
        match = re.match(r"--([\w.-]+)(=|$)", word)
        if match:
            flags.append(Flag(match[1].replace("-", "_"), []))
        flags[-1].words.append(word)
    return flags


def looks_like_flag(word: str) -> bool:
    """Whether a word begins with a dash, and is no negative number.

    >>> [looks_like_flag(word) for word in ("--", "-h", "-1e-3", "-", "a")]
    [True, True, False, False, False]
    """
    return re.match(r"-[^\d.]", word) is not None and word != "-inf"


def merge_flags(function: Callable[..., Any], words: Sequence[str]) -> list[str]:
    """Rewrites `--file a --file b` as `--file a b`, for each parameter of a function that is a list."""
    flags = split_flags(words)
    names = {flag.name for flag in flags}
    if len(names) == len(flags) and not any("=-" in flag.words[0] for flag in flags[1:]):
        return list(words)

    lists = set(_find_lists(function))
    merged = []
    for flag in flags:
        repeats = [other for other in flags if other.name == flag.name]
        if flag.name not in lists:
            merged += flag.words
        elif flag is repeats[-1]:
            merged.append(f"--{flag.name}")
            merged += [value for repeat in repeats for value in _escape_values(repeat)]
    return merged


def _escape_values(flag: Flag) -> list[str]:
    values = flag.values
    if "=" in flag.words[0] and looks_like_flag(values[0]):
        return [ESCAPE + values[0], *values[1:]]
    return values


def _find_lists(owner: Any, prefix: str = "") -> Iterator[str]:
    """The names of the options that take any number of values, also inside of dataclasses."""
    hints = read_option_types(owner, include_extras=True)
    for name, hint in hints.items():
        if dataclasses.is_dataclass(hint) or hasattr(hint, "_fields"):
            yield from _find_lists(hint, f"{prefix}{name}.")
        elif _is_list(hint):
            yield prefix + name


def _is_list(hint: Any) -> bool:
    origin = get_origin(hint) or hint
    arguments = get_args(hint)
    if origin is Annotated:
        return tyro.conf.UseAppendAction not in arguments and _is_list(arguments[0])
    if origin in (Union, UnionType):
        return any(map(_is_list, arguments))
    if origin is tuple:
        return not arguments or arguments[-1] is Ellipsis
    return origin in (list, set, frozenset, dict, Sequence)
