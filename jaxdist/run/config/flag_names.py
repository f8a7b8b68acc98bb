"""Rewrites the keyword arguments in an error message as the command-line flags that set them."""

import ast
import contextlib
import re
import shlex
from collections.abc import Callable, Collection, Iterator
from typing import Any

from jaxdist.errors import Refused
from jaxdist.run.config.repeated_flags import looks_like_flag
from jaxdist.utils.annotations import read_signature

_STRING = r"'(?:[^'\\]|\\.)*'" + r'|"(?:[^"\\]|\\.)*"'
# `name=value` with a literal value, as a word of its own: not part of a path, an option or a longer name.
_ARGUMENT = re.compile(
    rf"""(?<!\S)(\w+)=({_STRING}|\[(?:{_STRING}|[^\[\]'"])*\]|\([^()]*\)|True|False|"""
    r"(-?(?:nan|inf|\d[\d_]*(?:\.\d+)?(?:e[+-]?\d+)?)))"
    r"(?=[:;,.]?(?:\s|$))"
)


@contextlib.contextmanager
def of(function: Callable[..., Any], more: Collection[str] = ()) -> Iterator[None]:
    """A context in which a `Refused` names the options of a command or a config as flags.

    The library does not know who calls it, so its messages name Python arguments. A user of the command line
    sets the same values by flags, which have the names of the function's parameters, or `more`.
    """
    try:
        yield
    except Refused as error:
        listed = read_signature(function).parameters.values()
        options = [x for x in listed if x.kind is not x.POSITIONAL_ONLY]
        switches = {x.name for x in options if x.annotation in (bool, "bool")}
        names = {x.name for x in options} | {*more}
        error.args = (as_flags(str(error), names, switches=switches),)
        raise


def as_flags(message: str, names: Collection[str], *, switches: Collection[str] = ()) -> str:
    """The message with `--name value` in place of `name=value`; arguments inside of a call stay as they are.

    Args:
      message: an error message.
      names: the parameters that have a flag.
      switches: those whose flag takes no value.

    >>> as_flags("batch_size=0: write batch_size=32 or split.iid(n, 8, seed=0)", {"batch_size", "seed"})
    '--batch-size 0: write --batch-size 32 or split.iid(n, 8, seed=0)'
    """

    def flag(match: re.Match[str]) -> str:
        name = match[1]
        before = message[: match.start()]
        prose = _ARGUMENT.sub("", before)
        is_in_call = prose.count("(") > prose.count(")")
        if name not in names or is_in_call or re.search(r"--[\w-]+ $", before):
            return match[0]
        try:
            value = match[3] or ast.literal_eval(match[2])  # A number stays as it is written.
        except ValueError, SyntaxError:
            return match[0]
        word = name.replace("_", "-")
        if name in switches:
            return f"--{word}" if value else f"--no-{word}"
        values = value if isinstance(value, list | tuple) else [value]
        words = ["..." if x is Ellipsis else shlex.quote(str(x)) for x in values]
        if any(looks_like_flag(str(x)) for x in values):
            return " ".join(f"--{word}={x}" for x in words)
        return " ".join([f"--{word}", *words])

    return _ARGUMENT.sub(flag, message)
