"""Recipes: named sets of other defaults for the options of a config, which `jd.options.flatten` attaches."""

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from jaxdist.errors import Refused
from jaxdist.run.config.repeated_flags import split_flags
from jaxdist.utils.annotations import read_signature

Recipes = Mapping[str, Mapping[str, Any]]
OPTION = "recipe"
ATTRIBUTE = "_jaxdist_recipes"


def get_recipe(function: Callable[..., Any], keywords: Mapping[str, Any]) -> Mapping[str, Any]:
    """The defaults of the recipe that some keywords select; empty if the function has no recipes."""
    if isinstance(function, functools.partial):
        recipe = get_recipe(function.func, {**function.keywords, **keywords})
        return {name: value for name, value in recipe.items() if name not in function.keywords}

    recipes = getattr(function, ATTRIBUTE, None)
    if not recipes:
        return {}
    name = keywords.get(OPTION, read_signature(function).parameters[OPTION].default)
    if name is None:
        return {}
    if name not in recipes:
        raise Refused(f"{OPTION}={name!r}: expected one of {', '.join(recipes)}")
    return recipes[name]


def find_recipe(function: Callable[..., Any], words: Sequence[str]) -> Mapping[str, Any]:
    """Like `get_recipe`, for a command line that has not been parsed."""
    flags = split_flags(words)[1:]
    keywords = {flag.name: flag.values[0] for flag in flags if flag.values}
    return get_recipe(function, keywords)


def apply_recipe(
    function: Callable[..., Any], parsed: Mapping[str, Any], words: Sequence[str]
) -> dict[str, Any]:
    """Gives each parsed option the value of the selected recipe, unless the command line has its flag."""
    typed = _list_typed_options(parsed, words)
    recipe = get_recipe(function, parsed)
    return {**parsed, **{name: value for name, value in recipe.items() if name not in typed}}


def omit_defaults(
    function: Callable[..., Any], keywords: Mapping[str, Any], words: Sequence[str]
) -> Mapping[str, Any]:
    """Removes what the parser has filled in, so that a flat function knows what the user has written."""
    if not hasattr(function, ATTRIBUTE):
        return keywords
    typed = _list_typed_options(keywords, words)
    parameters = read_signature(function).parameters
    defaults = {name: parameter.default for name, parameter in parameters.items()}
    defaults |= get_recipe(function, keywords)
    return {
        name: value
        for name, value in keywords.items()
        if name in typed or name not in defaults or value != defaults[name]
    }


def format_flags(recipe: Mapping[str, Any]) -> str:
    """A recipe as a command line.

    >>> format_flags({"algorithm": "diloco", "hidden": (8, 4), "remat": True, "wait_for_restart": False})
    '--algorithm diloco --hidden 8 4 --remat --no-wait-for-restart'
    """
    words = []
    for name, value in recipe.items():
        flag = name.replace("_", "-")
        if isinstance(value, bool):
            words.append(f"--{flag}" if value else f"--no-{flag}")
        else:
            values = value if isinstance(value, tuple | list) else [value]
            words += [f"--{flag}", *map(str, values)]
    return " ".join(words)


def _list_typed_options(options: Mapping[str, Any], words: Sequence[str]) -> set[str]:
    flags = {flag.name for flag in split_flags(words)}
    return {name for name in options if flags & {name, f"no_{name}"}}
