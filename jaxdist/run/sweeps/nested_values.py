"""Turns values such as `{"optimizer.momentum": 0.9}` into the arguments of an experiment's function."""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from jaxdist.errors import Refused
from jaxdist.run.config.recipes import get_recipe
from jaxdist.utils.annotations import read_signature

MOST_FIELDS = 100  # A larger dict holds data, such as a vocabulary, and not options.


def nest_values(function: Callable[..., Any], values: Mapping[str, Any]) -> dict[str, Any]:
    """Puts each value whose name has a dot into a copy of the parameter's default.

    Raises:
      Refused: the function has no such parameter with a default, or the default has no such field.

    Example:
      >>> def experiment(*, steps=10, sgd={"rate": 0.1, "momentum": 0.0}): ...
      >>> nest_values(experiment, {"steps": 20, "sgd.momentum": 0.9})
      {'steps': 20, 'sgd': {'rate': 0.1, 'momentum': 0.9}}
    """
    arguments = {name: value for name, value in values.items() if "." not in name}
    if len(arguments) == len(values):
        return arguments

    parameters = read_signature(function).parameters
    takes_any = any(x.kind is x.VAR_KEYWORD for x in parameters.values())
    defaults = {name: x.default for name, x in parameters.items() if x.default is not x.empty}
    for name, value in values.items():
        root, *fields = name.split(".")
        if not fields:
            continue
        if root in arguments or root in defaults:
            owner = arguments.get(root, defaults.get(root))
            arguments[root] = _replace_field(owner, fields, value, name)
        elif takes_any and root not in parameters:
            arguments[name] = value
        else:
            raise Refused(
                f"values has {name!r}, and the experiment has no parameter {root} with a default: "
                f"write def experiment(*, {root}=...) with a dataclass, a NamedTuple or a dict"
            )
    return arguments


def list_defaults(function: Callable[..., Any], *, without: Mapping[str, Any]) -> dict[str, Any]:
    """The defaults that a table can show: plain values and tuples of them, also in a dataclass or a dict.

    >>> def experiment(*, rate=0.1, sgd={"momentum": 0.9}, data=[1, 2], seed=0): ...
    >>> list_defaults(experiment, without={"rate": 1.0})
    {'sgd.momentum': 0.9, 'seed': 0}
    """
    try:
        parameters = read_signature(function).parameters
    except TypeError, ValueError:
        return {}
    recipe = get_recipe(function, without)
    defaults = {
        name: recipe.get(name, parameter.default)
        for name, parameter in parameters.items()
        if name not in without
    }
    return _flatten_plain_values(defaults, "")


def _flatten_plain_values(values: Mapping[str, Any], prefix: str) -> dict[str, Any]:
    plain = {}
    for name, value in values.items():
        if _is_plain(value):
            plain[f"{prefix}{name}"] = value
        elif len(_read_fields(value)) <= MOST_FIELDS:
            plain |= _flatten_plain_values(_read_fields(value), f"{prefix}{name}.")
    return plain


def _is_plain(value: Any) -> bool:
    if type(value) is tuple:
        return len(value) <= MOST_FIELDS and all(map(_is_plain, value))
    return isinstance(value, bool | int | float | str | None)


def _replace_field(owner: Any, fields: Sequence[str], value: Any, name: str) -> Any:
    if not fields:
        return value
    field, *rest = fields
    contents = _read_fields(owner)
    if field not in contents:
        fix = f"write one of {', '.join(map(str, contents))}"
        if not contents:
            fix = "expected a dataclass, a NamedTuple or a dict"
        raise Refused(
            f"values has {name!r}, and {type(owner).__name__} has no field {field}: {fix}"
        )

    change = {field: _replace_field(contents[field], rest, value, name)}
    if isinstance(owner, Mapping):
        return {**owner, **change}
    if hasattr(owner, "_replace"):
        return owner._replace(**change)
    return dataclasses.replace(owner, **change)


def _read_fields(owner: Any) -> Mapping[str, Any]:
    if isinstance(owner, Mapping):
        return owner
    if isinstance(owner, type):
        return {}
    if dataclasses.is_dataclass(owner):
        return {x.name: getattr(owner, x.name) for x in dataclasses.fields(owner) if x.init}
    return {name: getattr(owner, name) for name in getattr(owner, "_fields", ())}
