"""Parses command lines into the arguments of typed functions with tyro; errors are one line."""

import contextlib
import functools
import inspect
import io
import os
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from decimal import Decimal
from types import NoneType, UnionType
from typing import Annotated, Any, NoReturn, Union

import tyro
from tyro.constructors import ConstructorRegistry, PrimitiveConstructorSpec, PrimitiveTypeInfo

from jaxdist.errors import Refused
from jaxdist.run.config import grouped_help
from jaxdist.run.config.repeated_flags import ESCAPE, merge_flags, split_flags
from jaxdist.utils.annotations import read_option_types, read_signature

HELP = {"-h", "--help"}
SHOWN = (tyro.conf.PositionalMetavarFromFieldName,)
NO_DEFAULT = tyro.conf.arg(help_behavior_hint="")
TYPES = ConstructorRegistry()


@TYPES.primitive_rule
def optional(info: PrimitiveTypeInfo) -> PrimitiveConstructorSpec[Any] | None:
    """Parses `int | None` as an integer or the word None. tyro's own rule gives an error of several lines."""
    types = [kind for kind in getattr(info.type, "__args__", ()) if kind is not NoneType]
    if info.type_origin not in (Union, UnionType) or len(types) != 1:
        return None
    spec = ConstructorRegistry.get_primitive_spec(PrimitiveTypeInfo.make(types[0], info.markers))
    if not isinstance(spec, PrimitiveConstructorSpec) or spec.nargs != 1 or spec.choices:
        return None
    return PrimitiveConstructorSpec(
        nargs=1,
        metavar=spec.metavar,
        instance_from_str=lambda words: (
            None if words == ["None"] else spec.instance_from_str(words)
        ),
        is_instance=lambda value: value is None or spec.is_instance(value),
        str_from_instance=lambda value: (
            ["None"] if value is None else spec.str_from_instance(value)
        ),
    )


@TYPES.primitive_rule
def integer_rule(info: PrimitiveTypeInfo) -> PrimitiveConstructorSpec[int] | None:
    """Parses integers, including the form 1e3."""
    if info.type is not int:
        return None
    return PrimitiveConstructorSpec(
        nargs=1,
        metavar="INT",
        instance_from_str=lambda words: _parse_integer(words[0]),
        is_instance=lambda value: isinstance(value, int),
        str_from_instance=lambda value: [str(value)],
    )


@TYPES.primitive_rule
def text_rule(info: PrimitiveTypeInfo) -> PrimitiveConstructorSpec[str] | None:
    """Parses texts, including an item of a list that looks like a flag, as in `--missing=--`."""
    if info.type is not str:
        return None
    return PrimitiveConstructorSpec(
        nargs=1,
        metavar="STR",
        instance_from_str=lambda words: words[0].removeprefix(ESCAPE),
        is_instance=lambda value: isinstance(value, str),
        str_from_instance=lambda value: [value],
    )


def _parse_integer(text: str) -> int:
    """Parses an integer, which may have an exponent.

    >>> _parse_integer("-8"), _parse_integer("1e3"), _parse_integer("2.5E4"), _parse_integer("1_000")
    (-8, 1000, 25000, 1000)
    >>> _parse_integer("1.5")
    Traceback (most recent call last):
    ValueError: invalid literal for int() with base 10: '1.5'
    """
    # The pattern excludes infinity.
    if re.fullmatch(r"[+-]?[\d.]+[eE]\+?\d+", text) and float(text).is_integer():
        return int(Decimal(text))
    return int(text)


def read(
    function: Callable[..., Any],
    words: Sequence[str],
    *,
    program: str,
    recipe: Mapping[str, Any] | None = None,
) -> inspect.BoundArguments:
    """Parses a command line into the arguments of a function, without calling it.

    Args:
      function: every parameter has a type; those before a `/` are positional, all others options.
      words: the command line without the program.
      program: the program's name, for messages.
      recipe: other defaults, which `--help` shows.

    Raises:
      Refused: an unknown option, a value of the wrong type, or a missing argument. `--help` prints the help
        and exits.

    >>> def draw(name: str, /, *, size: int = 8): ...
    >>> read(draw, ["ring", "--size=1e2"], program="draw").arguments
    {'name': 'ring', 'size': 100}
    >>> read(draw, ["ring", "--sise", "4"], program="draw")
    Traceback (most recent call last):
      ...
    jaxdist.Refused: Unrecognized options: --sise, 4; Perhaps you meant: --size INT (default: 8); ...
    """
    if HELP.intersection(words) and grouped_help.read_groups(function):
        print(grouped_help.format_options(function, program, recipe or {}))
        raise SystemExit(0)
    words = merge_flags(function, words)
    with _refused_in_one_line(words, program):
        return tyro.cli(_binding(function), args=words, prog=program, config=SHOWN, registry=TYPES)


def find_unknown_flags(
    function: Callable[..., Any], words: Sequence[str], *, program: str
) -> set[str]:
    """The names of the flags in a command line that are no options of a function."""
    with _refused_in_one_line(words, program):
        _, unknown = tyro.cli(
            _binding(function), args=words, prog=program, registry=TYPES, return_unknown_args=True
        )
    return {flag.name for flag in split_flags(unknown)}


def read_with_config(
    function: Callable[..., Any], words: Sequence[str], *, program: str
) -> inspect.BoundArguments:
    """Like `read`, for commands that take a config: unknown options are collected for the config.

    Without a config, `--help` shows the options of the function; with one, it is passed to the config.

    Args:
      function: `function(config, /, *, arguments=(), ...)`. If the config defaults to None, the options for
        its keywords must follow it.
      words: see `read`; the first word that belongs to no option is the config.
      program: see `read`.

    Raises:
      Refused: see `read`.

    >>> def train(config: str, /, *, workdir: str = "runs", arguments: tyro.conf.Suppress[tuple] = ()): ...
    >>> read_with_config(train, ["--resident", "a.py", "--workdir", "b", "--steps", "9"], program="train")
    <BoundArguments (config='a.py', workdir='b', arguments=['--resident', '--steps', '9'])>
    """
    # The config is bound already: tyro would take an unknown option that precedes the config for it.
    words = merge_flags(function, words)
    options = functools.partial(_binding(function), "")
    with _refused_in_one_line(words, program):
        bound, unknown = tyro.cli(
            options,
            args=words,
            prog=program,
            registry=TYPES,
            add_help=False,
            return_unknown_args=True,
        )
    config = next((word for word in unknown if not word.startswith("-")), None)
    if read_signature(function).parameters["config"].default is None:
        # Without a config, the first unknown word is a mistyped option, and the next one its value.
        if config is None or config != unknown[0]:
            return read(function, words, program=program)
    elif config is None:
        return read(function, [word for word in unknown if word in HELP], program=program)
    unknown.remove(config)
    bound.arguments |= {"config": config, "arguments": unknown}
    return bound


def refuse_command(commands: Collection[str], word: str, *, program: str) -> NoReturn:
    """Rejects an unknown command, or an empty one, and lists the known ones."""
    words = [word] if word else []
    with _refused_in_one_line(words, program):
        tyro.extras.subcommand_cli_from_dict(
            dict.fromkeys(commands, lambda: None),
            prog=program,
            args=words,
        )
    raise Refused(f"{word!r} is not a command; {program} --help shows all options")


def _binding(function: Callable[..., Any]) -> Callable[..., inspect.BoundArguments]:
    """A function with the same signature that returns its arguments.

    tyro calls the function that it parses for, and would report a ValueError in it as a bad option.
    """
    signature = read_signature(function)

    @functools.wraps(function)
    def bind(*given: Any, **named: Any) -> inspect.BoundArguments:
        return signature.bind(*given, **named)

    hints = read_option_types(function, include_extras=True)
    unset = [x for x in signature.parameters if x in hints and _is_unset(function, signature, x)]
    bind.__annotations__ = hints | {name: Annotated[hints[name], NO_DEFAULT] for name in unset}
    # tyro would follow `__wrapped__` to the annotations of the function itself.
    del bind.__wrapped__
    vars(bind)["__signature__"] = signature
    return bind


def _is_unset(function: Callable[..., Any], signature: inspect.Signature, name: str) -> bool:
    """Whether the default of a documented parameter only means "not given".

    Its description says what applies then, so tyro must not add "(default: None)" as a second default.
    """
    parameter = signature.parameters[name]
    if not re.search(rf"(?m)^ +{name}: ", function.__doc__ or ""):
        return False
    is_list = parameter.default is parameter.empty and "tuple[" in str(parameter.annotation)
    return is_list or parameter.default is None or parameter.default == ()


@contextlib.contextmanager
def _refused_in_one_line(words: Sequence[str], program: str) -> Iterator[None]:
    """Converts tyro's boxed error message and exit to a `Refused` of one line."""
    printed = io.StringIO()
    try:
        with contextlib.redirect_stderr(printed), _wide(not HELP.intersection(words)):
            yield
    except SystemExit as end:
        if not end.code:
            raise
        raise Refused(
            f"{_error_text(printed.getvalue())}; {program} --help shows all options"
        ) from None


@contextlib.contextmanager
def _wide(wanted: bool) -> Iterator[None]:
    """Makes the terminal appear very wide: tyro would break long paths across lines."""
    before = os.environ.get("COLUMNS")
    if wanted:
        os.environ["COLUMNS"] = "100000"
    try:
        yield
    finally:
        if before is not None:
            os.environ["COLUMNS"] = before
        elif wanted:
            del os.environ["COLUMNS"]


def _error_text(box: str) -> str:
    """The text in an error box of tyro, without its title and the help texts."""
    rows = re.sub(r"\x1b\[[0-9;]*m", "", box).splitlines()[1:]
    text = "\n".join(row.strip("│╰╯ ") for row in rows)
    parts = [part.split("\nGot errors:")[0].split() for part in re.split(r"(?m)^[─-]+$", text)]
    lines = [" ".join(part).removesuffix(".") for part in parts]
    return "; ".join(x for x in lines if x and not re.match("(For full|Argument) helptext", x))
