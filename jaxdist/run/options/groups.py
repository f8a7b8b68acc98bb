"""Turns the fields of dataclasses into keywords, and so into flags, of the function of a config."""

import dataclasses
import functools
import inspect
import itertools
from collections.abc import Callable, Mapping
from inspect import Parameter
from types import NoneType, UnionType
from typing import Any, Literal, NamedTuple, Union, get_args, get_origin

from jaxdist.errors import Refused
from jaxdist.run.config import grouped_help
from jaxdist.run.config.recipes import ATTRIBUTE, OPTION, Recipes, format_flags, get_recipe
from jaxdist.run.options.defaults import is_built_in, replace_defaults
from jaxdist.run.options.schedule import Schedule, check_written_steps
from jaxdist.utils.annotations import read_option_types, read_signature


class _Option(NamedTuple):
    """A keyword of the flat function, which sets an argument of the original one, or a field of that."""

    parameter: Parameter
    argument: str
    field: str | None
    title: str
    description: str


def flatten(
    function: Callable[..., Any] | None = None,
    /,
    *,
    rename: Mapping[str, str] | None = None,
    recipes: Mapping[str, Mapping[str, Any]] | None = None,
) -> Callable[..., Any]:
    """Decorates the function of a config, so that each field of a dataclass argument becomes a keyword.

    The flag of the field `epsilon` is then `--epsilon`, and not `--privacy.epsilon`. Its help comes from the
    section `Attributes:` of the dataclass. To change a default, derive a dataclass that has the new one.

    Args:
      function: all its parameters are keywords.
      rename: other keywords for some fields, such as `{"folder": "shared_folder"}`.
      recipes: named sets of other defaults, such as `{"slow_link": {"period": 100}}`. The function's keyword
        `recipe` selects one, and whatever the user writes takes precedence.

    Raises:
      Refused: two options have one name, a dataclass argument has a default, or `rename` or a recipe
        names no option.

    Example:
      >>> import jaxdist as jd
      >>> @jd.options.flatten
      ... def experiment(*, steps: int = 100, privacy: jd.options.Privacy):
      ...     return steps, privacy.make_dpsgd().epsilon
      >>> experiment(epsilon=3.0)
      (100, 3.0)

      >>> @jd.options.flatten(recipes={"long": {"steps": 9000, "rate": 0.01}})
      ... def experiment(*, recipe: str | None = None, steps: int = 100, rate: float = 0.1):
      ...     return steps, rate
      >>> experiment(recipe="long", rate=0.1)
      (9000, 0.1)
    """
    if function is None:
        return functools.partial(flatten, rename=rename, recipes=recipes)

    hints = read_option_types(function, include_extras=True)
    options = _list_options(function, hints, rename or {})
    _check_names(options, rename or {})
    if recipes:
        _check_recipes(options, recipes)
    signature = inspect.Signature([option.parameter for option in options])

    @functools.wraps(function)
    def call(**keywords: Any) -> Any:
        signature.bind(**keywords)  # Raises Python's own error for an unknown or a missing keyword.
        recipe = get_recipe(call, keywords)
        arguments = {}
        groups: dict[str, dict[str, Parameter]] = {}
        for option in options:
            name = option.parameter.name
            if option.field:
                groups.setdefault(option.argument, {})[option.field] = option.parameter
            else:
                arguments[name] = keywords.get(name, recipe.get(name, option.parameter.default))
        for name, parameters in groups.items():
            arguments[name] = _make_group(hints[name], parameters, keywords, recipe)
        return function(**arguments)

    # tyro would follow `__wrapped__` to the parameters of the original function.
    del call.__wrapped__
    vars(call)["__signature__"] = signature
    vars(call)[ATTRIBUTE] = recipes or {}
    call.__annotations__ = {
        name: parameter.annotation
        for name, parameter in signature.parameters.items()
        if parameter.annotation is not Parameter.empty
    }
    call.__doc__ = _format_docstring(function, options, recipes or {})
    return call


def _make_group(
    group: type,
    parameters: Mapping[str, Parameter],
    keywords: Mapping[str, Any],
    recipe: Mapping[str, Any],
) -> Any:
    """Makes one dataclass argument. `parameters` has the keyword of each of its fields."""
    written = {}
    from_recipe = {}
    for field, parameter in parameters.items():
        if parameter.name in keywords:
            written[field] = keywords[parameter.name]
        elif parameter.name in recipe:
            from_recipe[field] = recipe[parameter.name]
    if from_recipe and is_built_in(group):
        # As a default, the period of a recipe is no error if the user chooses data parallelism.
        group = replace_defaults(group, from_recipe)
    instance = group(**from_recipe, **written)
    if isinstance(instance, Schedule) and "steps" in written:
        check_written_steps(instance)
    return instance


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
    for name, parameter in read_signature(function).parameters.items():
        hint = hints.get(name, Parameter.empty)
        if any(map(is_built_in, get_args(hint))):
            raise Refused(f"the group {name} has the type {hint}: expected only its class")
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
    hints = read_option_types(group, include_extras=True)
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


def _check_recipes(options: list[_Option], recipes: Recipes) -> None:
    parameters = {option.parameter.name: option.parameter for option in options}
    if OPTION not in parameters:
        raise Refused(
            f"no option selects one of the recipes: add the keyword {OPTION}: str | None = None"
        )
    for title, recipe in recipes.items():
        for name, value in recipe.items():
            if name not in parameters or parameters[name].default is Parameter.empty:
                raise Refused(
                    f"the recipe {title} has {name!r}: expected a keyword that has a default, one of "
                    f"{', '.join(parameters)}"
                )
            choices = _list_choices(parameters[name].annotation)
            if choices and value not in choices:
                raise Refused(f"the recipe {title} has {name}={value!r}: expected one of {choices}")


def _list_choices(hint: Any) -> list[Any]:
    """The values of a type that allows only some; empty for any other type.

    >>> _list_choices(Literal["a", "b"] | None), _list_choices(int | None)
    (['a', 'b', None], [])
    """
    if hint is NoneType:
        return [None]
    if get_origin(hint) is Literal:
        return list(get_args(hint))
    if get_origin(hint) not in (Union, UnionType):
        return []
    members = [_list_choices(member) for member in get_args(hint)]
    return list(itertools.chain(*members)) if all(members) else []


def _format_docstring(
    function: Callable[..., Any], options: list[_Option], recipes: Recipes
) -> str:
    """The docstring of the function, with a section for each group in the order of the parameters."""
    own_sections = grouped_help.read_sections(function)
    sections: dict[str, dict[str, str]] = {}
    for option in options:
        # A section of the function keeps the order in which it lists its options.
        entries = sections.setdefault(option.title, dict(own_sections.get(option.title, {})))
        entries[option.parameter.name] = option.description
        if option.parameter.name == OPTION:
            lists = [
                f"{name} changes the defaults to {format_flags(recipe)}"
                for name, recipe in recipes.items()
            ]
            entries[OPTION] = "; ".join(filter(None, [option.description, *lists]))

    lines = [grouped_help.read_summary(function)]
    for title, entries in sections.items():
        lines += ["", f"{title}:"]
        lines += [f"  {name}: {description}" for name, description in entries.items()]
    return "\n".join(lines)
