"""Turns the fields of dataclasses into keywords, and so into flags, of the function of a config."""

import dataclasses
import functools
import inspect
from collections.abc import Callable, Mapping
from inspect import Parameter
from typing import Any, NamedTuple, get_type_hints

from jaxdist.errors import Refused
from jaxdist.run.config import grouped_help


class _Option(NamedTuple):
    """A keyword of the flat function, which sets an argument of the original one, or a field of that."""

    parameter: Parameter
    argument: str
    field: str | None
    title: str
    description: str


def flatten(
    function: Callable[..., Any] | None = None, /, *, rename: Mapping[str, str] | None = None
) -> Callable[..., Any]:
    """Decorates the function of a config, so that each field of a dataclass argument becomes a keyword.

    The flag of the field `epsilon` is then `--epsilon`, and not `--privacy.epsilon`. Its help comes from the
    section `Attributes:` of the dataclass. To change a default, derive a dataclass that has the new one.

    Args:
      function: all its parameters are keywords.
      rename: other keywords for some fields, such as `{"folder": "shared_folder"}`.

    Raises:
      Refused: two options have one name, a dataclass argument has a default, or `rename` names no field.

    Example:
      >>> import jaxdist as jd
      >>> @jd.options.flatten
      ... def experiment(*, steps: int = 100, privacy: jd.options.Privacy):
      ...     return steps, privacy.make_dpsgd().epsilon
      >>> experiment(epsilon=3.0)
      (100, 3.0)
    """
    if function is None:
        return functools.partial(flatten, rename=rename)

    hints = get_type_hints(function, include_extras=True)
    options = _list_options(function, hints, rename or {})
    _check_names(options, rename or {})
    signature = inspect.Signature([option.parameter for option in options])

    @functools.wraps(function)
    def call(**keywords: Any) -> Any:
        signature.bind(**keywords)  # Raises Python's own error for an unknown or a missing keyword.
        arguments = {}
        groups = {option.argument: {} for option in options if option.field}
        for option in options:
            value = keywords.get(option.parameter.name, option.parameter.default)
            if option.field:
                groups[option.argument][option.field] = value
            else:
                arguments[option.argument] = value
        for name, fields in groups.items():
            arguments[name] = hints[name](**fields)
        return function(**arguments)

    # tyro would follow `__wrapped__` to the parameters of the original function.
    del call.__wrapped__
    vars(call)["__signature__"] = signature
    call.__annotations__ = {
        name: parameter.annotation
        for name, parameter in signature.parameters.items()
        if parameter.annotation is not Parameter.empty
    }
    call.__doc__ = _format_docstring(function, options)
    return call


def list_changed_flags(group: Any, *names: str) -> list[str]:
    """The flags of those fields of a group that differ from their defaults; without names, of all fields."""
    flags = []
    for field in dataclasses.fields(group):
        value = getattr(group, field.name)
        if isinstance(value, list):  # The record of a run stores a tuple as a list.
            value = tuple(value)
        if value == field.default or (names and field.name not in names):
            continue
        prefix = "--no-" if value is False else "--"
        flags.append(prefix + field.name.replace("_", "-"))
    return flags


def _list_options(
    function: Callable[..., Any], hints: Mapping[str, Any], rename: Mapping[str, str]
) -> list[_Option]:
    titles = {}
    descriptions = {}
    for title, entries in grouped_help.read_sections(function).items():
        descriptions |= entries
        if title.endswith(" options"):
            titles |= dict.fromkeys(entries, title)

    options = []
    for name, parameter in inspect.signature(function).parameters.items():
        hint = hints.get(name, Parameter.empty)
        if not (isinstance(hint, type) and dataclasses.is_dataclass(hint)):
            keyword = parameter.replace(kind=Parameter.KEYWORD_ONLY, annotation=hint)
            title = titles.get(name, "General options")
            options.append(_Option(keyword, name, None, title, descriptions.get(name, "")))
        elif parameter.default is Parameter.empty:
            options += _list_fields(name, hint, rename)
        else:
            raise Refused(
                f"the group {name} has a default: expected none; to change the default of a field, derive a "
                f"frozen dataclass from {hint.__name__}"
            )
    return options


def _list_fields(argument: str, group: type, rename: Mapping[str, str]) -> list[_Option]:
    if "__dataclass_fields__" not in vars(group):
        raise Refused(
            f"the defaults of {group.__name__} would be ignored: decorate it with @dataclass(frozen=True)"
        )
    descriptions = {}
    for base in reversed(group.__mro__):
        descriptions |= grouped_help.read_sections(base).get("Attributes", {})
    hints = get_type_hints(group, include_extras=True)
    title = f"{group.__name__.removesuffix('Options')} options"

    options = []
    for field in dataclasses.fields(group):
        if not field.init:
            continue
        keyword = Parameter(
            rename.get(field.name, field.name),
            Parameter.KEYWORD_ONLY,
            default=_get_default(group, field),
            annotation=hints[field.name],
        )
        description = descriptions.get(field.name, "")
        options.append(_Option(keyword, argument, field.name, title, description))
    return options


def _get_default(group: type, field: dataclasses.Field[Any]) -> Any:
    if field.name in vars(group) and field.name not in inspect.get_annotations(group):
        raise Refused(
            f"{group.__name__}.{field.name} has no type, so its default would be ignored: annotate it"
        )
    if field.default_factory is not dataclasses.MISSING:
        return field.default_factory()
    if field.default is dataclasses.MISSING:
        return Parameter.empty
    return field.default


def _check_names(options: list[_Option], rename: Mapping[str, str]) -> None:
    fields = {option.field for option in options}
    for name in rename:
        if name not in fields:
            raise Refused(f"rename has {name!r}, which is a field of no group: remove it")

    names = [option.parameter.name for option in options]
    for name in names:
        if names.count(name) > 1:
            raise Refused(
                f"two options are called {name}: rename yours, or write "
                f'@jd.options.flatten(rename={{"{name}": "other_{name}"}})'
            )


def _format_docstring(function: Callable[..., Any], options: list[_Option]) -> str:
    """The docstring of the function, with a section for each group in the order of the parameters."""
    own_sections = grouped_help.read_sections(function)
    sections: dict[str, dict[str, str]] = {}
    for option in options:
        # A section of the function keeps the order in which it lists its options.
        entries = sections.setdefault(option.title, dict(own_sections.get(option.title, {})))
        entries[option.parameter.name] = option.description

    lines = [grouped_help.read_summary(function)]
    for title, entries in sections.items():
        lines += ["", f"{title}:"]
        lines += [f"  {name}: {description}" for name, description in entries.items()]
    return "\n".join(lines)
